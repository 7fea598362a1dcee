//! Checks a domain's MTA-STS policy: its TXT record, the queue's copy, and a fetch if due. Each
//! domain has at most one check running.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dns::{Answer, Resolver};
use net::http::ProxyConfig;
use net::sts::fetch_policy;
use parking_lot::Mutex;
use rpc::QueueClient;
use tls_policy::cache::{DuePolicyFetch, FetchedPolicy};
use tls_policy::sts::{Mode, Policy, Record, policy_host, txt_record_name};
use tokio_util::sync::CancellationToken;
use turns::Turns;

use super::stored;
use super::table::{DomainPolicyEntry, PolicyTable};
use crate::clock::now;
use crate::connect::tls::TrustStore;

/// Maximum concurrent TXT lookups and queue reads. `MAX_CONCURRENT_FETCHES` limits fetches. Each
/// uses a socket.
const MAX_CONCURRENT_LOOKUPS: usize = 256;
const MAX_CONCURRENT_FETCHES: usize = 128;
/// Further lookups, and as many fetches, for tenants that have few.
const SPARE_REQUESTS: usize = 32;
/// Timeout for the TXT lookup. Some name servers ignore queries for unknown names.
const TXT_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// After a lookup times out, mail waits only [`SHORT_TXT_TIMEOUT`] for further lookups during this
/// period.
const SHORT_TIMEOUT_PERIOD_MS: u64 = 5 * 60_000;
/// Shortened wait for the MTA-STS TXT record after an earlier lookup timed out. Long enough for a
/// response that is now in the name server's cache.
const SHORT_TXT_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval for reading a domain's policy from the queue while no fetch is due.
const READ_INTERVAL_MS: u64 = 5 * 60_000;
/// Retry delay after a failed queue request.
const QUEUE_RETRY_MS: u64 = 60_000;

/// The MTA-STS policies of the domains that this node has mail for.
pub(crate) struct MtaStsPolicyManager {
    queue: QueueClient,
    resolver: Resolver,
    proxies: ProxyConfig,
    trust: Arc<TrustStore>,
    port: u16,
    /// Cancels running checks.
    abort: CancellationToken,
    table: Mutex<PolicyTable>,
    lookups: Turns,
    fetches: Turns,
}

impl MtaStsPolicyManager {
    pub(crate) fn new(
        queue: QueueClient,
        resolver: Resolver,
        proxies: ProxyConfig,
        trust: Arc<TrustStore>,
        port: u16,
        abort: CancellationToken,
    ) -> Arc<MtaStsPolicyManager> {
        Arc::new(MtaStsPolicyManager {
            queue,
            resolver,
            proxies,
            trust,
            port,
            abort,
            table: Mutex::default(),
            lookups: Turns::new(MAX_CONCURRENT_LOOKUPS, SPARE_REQUESTS),
            fetches: Turns::new(MAX_CONCURRENT_FETCHES, SPARE_REQUESTS),
        })
    }

    /// Checks and returns a domain's current policy, for a tenant's mail. Cancel safe: the check
    /// continues in the background.
    pub(crate) async fn policy_for(
        self: &Arc<Self>,
        domain: &str,
        tenant: &str,
    ) -> Option<Arc<Policy>> {
        let (ready, is_new) = self.with_entry(domain, |entry, _| {
            let is_new = entry.checking.is_none();
            (entry.checking.get_or_insert_default().clone(), is_new)
        });
        if is_new {
            let check =
                self.clone()
                    .run_policy_check(domain.to_owned(), tenant.to_owned(), ready.clone());
            // A cancelled check must not release mail, because the policy is still unknown.
            tokio::spawn(self.abort.clone().run_until_cancelled_owned(check));
        }
        ready.cancelled().await;
        self.with_entry(domain, |entry, now_ms| {
            entry
                .cached
                .unexpired_policy(now_ms)
                .map(|one| one.policy.clone())
        })
    }

    pub(crate) fn evict_unused(&self) {
        let now_ms = self.cluster_time_ms_now();
        self.table.lock().evict_unused(now_ms);
    }

    /// Returns the cluster's time in Unix milliseconds. The policies stored in the queue expire by
    /// that clock.
    fn cluster_time_ms_now(&self) -> u64 {
        self.queue
            .current_topology()
            .cluster_time_ms(now())
            .unwrap_or_else(util::clock::unix_ms)
    }

    fn with_entry<T>(
        &self,
        domain: &str,
        change: impl FnOnce(&mut DomainPolicyEntry, u64) -> T,
    ) -> T {
        let now_ms = self.cluster_time_ms_now();
        self.table
            .lock()
            .with_entry(domain, now_ms, |entry| change(entry, now_ms))
    }

    /// Runs a policy check. Cancels `ready` as soon as mail no longer needs to wait.
    async fn run_policy_check(
        self: Arc<Self>,
        domain: String,
        tenant: String,
        ready: CancellationToken,
    ) {
        if let Some(due) = self.find_due_fetch(&domain, &tenant, &ready).await {
            if !due.is_new_or_changed {
                ready.cancel();
            }
            let _permit = self.fetches.take(&tenant).await;
            self.fetch_and_cache_policy(&domain, due.id).await;
        }
        let unwritten = self.with_entry(&domain, |entry, now_ms| {
            entry.checking = None;
            let is_due = entry.write_due_ms.take_if(|at| *at <= now_ms).is_some();
            entry
                .cached
                .unexpired_policy(now_ms)
                .filter(|_| is_due)
                .cloned()
        });
        ready.cancel();
        if let Some(fetched) = unwritten
            && !stored::write(&self.queue, &domain, &fetched).await
        {
            self.with_entry(&domain, |entry, now_ms| {
                entry.write_due_ms = Some(now_ms + QUEUE_RETRY_MS);
            });
        }
    }

    /// Queries DNS and the queue, and returns the policy to fetch, if any.
    async fn find_due_fetch(
        &self,
        domain: &str,
        tenant: &str,
        ready: &CancellationToken,
    ) -> Option<DuePolicyFetch> {
        let (reads, timed_out_recently) = self.with_entry(domain, |entry, now_ms| {
            (
                entry.read_due_ms <= now_ms,
                now_ms < entry.short_timeout_until_ms,
            )
        });
        let _permit = self.lookups.take(tenant).await;
        let read = async {
            if reads {
                self.read_stored_policy(domain).await;
            }
        };
        let mut txt_lookup = pin!(self.lookup_txt_record(domain));
        let soon = async {
            if timed_out_recently {
                tokio::time::timeout(SHORT_TXT_TIMEOUT, &mut txt_lookup)
                    .await
                    .ok()
            } else {
                Some((&mut txt_lookup).await)
            }
        };
        let record = match tokio::join!(soon, read) {
            (Some(record), ()) => record,
            (None, ()) => {
                ready.cancel();
                txt_lookup.await
            }
        };
        let due = || {
            self.with_entry(domain, |entry, now_ms| {
                entry.cached.due_fetch(record.as_ref(), now_ms)
            })
        };
        // Before fetching a new policy, check whether another node has already stored it in the
        // queue.
        if !reads && due()?.is_new_or_changed {
            self.read_stored_policy(domain).await;
        }
        due()
    }

    async fn lookup_txt_record(&self, domain: &str) -> Option<Record> {
        let name = txt_record_name(domain);
        let answer = tokio::time::timeout(TXT_LOOKUP_TIMEOUT, self.resolver.txt(&name)).await;
        self.with_entry(domain, |entry, now_ms| {
            entry.short_timeout_until_ms = if answer.is_err() {
                now_ms + SHORT_TIMEOUT_PERIOD_MS
            } else {
                0
            };
        });
        match answer {
            Ok(Answer::Found(records)) => Record::from_txt_records(&records).ok(),
            _ => None,
        }
    }

    async fn read_stored_policy(&self, domain: &str) {
        let found = stored::read(&self.queue, domain).await;
        if let Err(error) = &found {
            tracing::debug!(
                domain,
                error = error.to_string(),
                "failed to read the cached MTA-STS policy from the queue"
            );
        }
        self.with_entry(domain, |entry, now_ms| {
            entry.read_due_ms = now_ms
                + if found.is_ok() {
                    READ_INTERVAL_MS
                } else {
                    QUEUE_RETRY_MS
                };
            if let Ok(Some(stored)) = found {
                entry.cached.adopt_if_newer(stored);
            }
        });
    }

    async fn fetch_and_cache_policy(&self, domain: &str, id: String) {
        let tls = self.trust.clients_for_delivery_pool();
        let found = fetch_policy(domain, &self.resolver, &self.proxies, &tls, self.port).await;
        let result = match &found {
            Ok(_) => "fetched",
            Err(error) if error.is_temporary() => "no_answer",
            Err(_) => "faulty",
        };
        metrics::counter!("postroad_mta_sts_fetches_total", "result" => result).increment(1);
        let error = match found {
            Ok(policy) => {
                tracing::info!(domain, id, mode = %policy.mode, "fetched an MTA-STS policy");
                return self.with_entry(domain, |entry, at_ms| {
                    let policy = Arc::new(policy);
                    entry
                        .cached
                        .store_fetched_policy(FetchedPolicy { id, at_ms, policy });
                    entry.write_due_ms = Some(0);
                });
            }
            Err(error) => error,
        };
        let mode = self.with_entry(domain, |entry, now_ms| {
            entry.cached.record_fetch_failure(id, now_ms);
            entry
                .cached
                .unexpired_policy(now_ms)
                .map(|one| one.policy.mode)
        });
        let host = policy_host(domain);
        match mode {
            // A failed refresh of an active policy may be an attack, so log a warning (RFC 8461
            // section 3.3).
            Some(Mode::Enforce | Mode::Testing) => {
                tracing::warn!(host, %error, "failed to refresh an MTA-STS policy; keeping the previous policy until it expires");
            }
            Some(Mode::None) | None => {
                tracing::info!(host, %error, "failed to fetch the MTA-STS policy that the domain advertises; delivering without MTA-STS");
            }
        }
    }
}
