//! Leader election. Only the operator replica that holds the Kubernetes Lease runs the controllers.
//!
//! [`decide_lease_action`] is pure. It depends on how long this process has seen the same version
//! of the Lease, by its own monotonic clock. The holder's clock is never compared with the local
//! one. A holder that cannot renew in time exits, so two replicas never run at once.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Client;
use kube::api::{Api, ObjectMeta, PostParams};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Name of the Lease, in the operator's namespace.
const NAME: &str = "postroad-leader";

/// Returns the Lease name. An operator limited to one namespace gets its own, so that several can
/// coexist.
fn lease_name_for_namespace(watched: Option<&str>) -> String {
    match watched {
        Some(namespace) => format!("{NAME}-{namespace}"),
        None => NAME.into(),
    }
}

/// Another replica may take over when the leader election Lease has not changed for this long.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The holder exits if it cannot renew for this long, which is before another replica may take
/// over.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// How often the leader renews the leader election Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which other replicas poll the Lease, and at which the holder retries.
const LEASE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for one attempt to read and write the leader election Lease. It leaves time for another
/// attempt before the renewal deadline.
const LEASE_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

const _: () = assert!(RENEW_DEADLINE.as_secs() < LEASE_DURATION.as_secs());
const _: () =
    assert!(RENEW_INTERVAL.as_secs() + LEASE_REQUEST_TIMEOUT.as_secs() < RENEW_DEADLINE.as_secs());

/// The Lease as last read, and when this version was first seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedLease {
    /// The holder's identity. Empty if the Lease was released.
    holder: String,
    /// The resource version, which changes with every write.
    version: String,
    /// The lease duration that the holder set.
    duration: Duration,
    /// When this process first read this version.
    first_seen_at: Instant,
}

/// The next action on the Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Take the Lease, because it is free or has expired.
    Acquire,
    /// Renew the Lease, which this replica holds.
    Renew,
    /// Another replica holds the Lease.
    Wait,
}

/// Chooses the next action from the last observed Lease, which is `None` if the Lease does not
/// exist yet.
pub fn decide_lease_action(
    observed: Option<&ObservedLease>,
    identity: &str,
    now: Instant,
) -> LeaseAction {
    match observed {
        None => LeaseAction::Acquire,
        Some(observed) if observed.holder == identity => LeaseAction::Renew,
        Some(observed) if observed.holder.is_empty() => LeaseAction::Acquire,
        Some(observed) if now.duration_since(observed.first_seen_at) > observed.duration => {
            LeaseAction::Acquire
        }
        Some(_) => LeaseAction::Wait,
    }
}

/// Waits until this replica is the leader. Returns false if the election ends first. The channel's
/// read guard must not outlive this function, because it would block the election from renewing.
pub async fn wait_for_leadership(leading: &mut watch::Receiver<bool>) -> bool {
    leading.wait_for(|leads| *leads).await.is_ok()
}

/// The reason why this replica lost leadership.
#[derive(Debug, thiserror::Error)]
pub enum LeadershipLost {
    /// No renewal succeeded in time, so another replica may take over soon.
    #[error(
        "lost leader election: failed to renew the Lease within {RENEW_DEADLINE:?}: {0}; restarting so that another replica can take over"
    )]
    Silent(String),
    /// Another replica took the Lease.
    #[error(
        "lost leader election: {0} acquired the Lease, which can happen after a long pause of this process; restarting"
    )]
    Taken(String),
}

/// One operator replica's state in the leader election, which uses a Kubernetes Lease.
pub struct LeaderElection {
    api: Api<Lease>,
    lease_name: String,
    identity: String,
    observed: Option<ObservedLease>,
    /// When this replica's last successful write was sent.
    renewed_at: Option<Instant>,
}

impl LeaderElection {
    /// Creates a leader election. `watched` is the only namespace that the operator manages, if
    /// limited. The holder identity must be unique across replicas and restarts.
    pub fn new(
        client: Client,
        namespace: &str,
        watched: Option<&str>,
        identity: String,
    ) -> LeaderElection {
        LeaderElection {
            api: Api::namespaced(client, namespace),
            lease_name: lease_name_for_namespace(watched),
            identity,
            observed: None,
            renewed_at: None,
        }
    }

    /// Runs the election until `stop` is cancelled, then releases the Lease. `leading` never goes
    /// back to false, because a replica that loses the Lease exits.
    pub async fn run(
        mut self,
        leading: watch::Sender<bool>,
        stop: CancellationToken,
    ) -> Result<(), LeadershipLost> {
        loop {
            let step = tokio::select! {
                step = tokio::time::timeout(
                    LEASE_REQUEST_TIMEOUT,
                    self.try_acquire_or_renew(),
                ) => step,
                () = stop.cancelled() => break,
            };
            let problem = match step {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some(format!(
                    "the API server did not respond within {LEASE_REQUEST_TIMEOUT:?}"
                )),
            };
            self.check_leadership(problem.as_deref())?;
            let held = self.renewed_at.is_some();
            if held && !leading.send_replace(true) {
                tracing::info!(
                    me = self.identity,
                    "this operator replica is now the leader"
                );
            }
            metrics::gauge!("postroad_operator_leader").set(f64::from(u8::from(held)));
            if let Some(problem) = &problem {
                tracing::warn!(
                    problem,
                    lease = self.lease_name,
                    "failed to read or update the leader election Lease"
                );
            }
            let pause = match problem {
                None if held => RENEW_INTERVAL,
                _ => LEASE_RETRY_INTERVAL,
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = stop.cancelled() => break,
            }
        }
        self.release().await;
        Ok(())
    }

    /// Fails if this replica was the leader and has lost the Lease.
    fn check_leadership(&self, problem: Option<&str>) -> Result<(), LeadershipLost> {
        let Some(renewed) = self.renewed_at else {
            return Ok(());
        };
        if let Some(observed) = &self.observed
            && observed.holder != self.identity
        {
            return Err(LeadershipLost::Taken(observed.holder.clone()));
        }
        if renewed.elapsed() > RENEW_DEADLINE {
            let problem = problem.unwrap_or("the operator process was stalled");
            return Err(LeadershipLost::Silent(problem.into()));
        }
        Ok(())
    }

    /// Reads the Lease, and acquires or renews it if allowed.
    async fn try_acquire_or_renew(&mut self) -> kube::Result<()> {
        let found = self.api.get_opt(&self.lease_name).await?;
        self.record_observed_lease(found.as_ref());
        if decide_lease_action(self.observed.as_ref(), &self.identity, Instant::now())
            == LeaseAction::Wait
        {
            return Ok(());
        }
        // Use the send time, because the exact time of the write is unknown.
        let sent = Instant::now();
        let record = self.build_lease(found.as_ref());
        let written = match &found {
            None => self.api.create(&PostParams::default(), &record).await,
            // The write carries the version that was read, so a concurrent writer wins.
            Some(_) => {
                self.api
                    .replace(&self.lease_name, &PostParams::default(), &record)
                    .await
            }
        };
        match written {
            Ok(lease) => {
                self.record_observed_lease(Some(&lease));
                self.renewed_at = Some(sent);
                Ok(())
            }
            Err(kube::Error::Api(status)) if status.code == 409 => {
                let now = self.api.get_opt(&self.lease_name).await?;
                self.record_observed_lease(now.as_ref());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn record_observed_lease(&mut self, lease: Option<&Lease>) {
        let Some(lease) = lease else {
            self.observed = None;
            return;
        };
        let version = lease.metadata.resource_version.clone().unwrap_or_default();
        if self
            .observed
            .as_ref()
            .is_some_and(|observed| observed.version == version)
        {
            return;
        }
        let spec = lease.spec.clone().unwrap_or_default();
        let seconds = spec.lease_duration_seconds.unwrap_or_default();
        self.observed = Some(ObservedLease {
            holder: spec.holder_identity.unwrap_or_default(),
            version,
            duration: Duration::from_secs(u64::try_from(seconds).unwrap_or_default()),
            first_seen_at: Instant::now(),
        });
    }

    /// Builds the Lease with this replica as its holder.
    fn build_lease(&self, before: Option<&Lease>) -> Lease {
        build_lease(&self.lease_name, &self.identity, before)
    }

    /// Releases the Lease, so that the next leader need not wait for it to expire. A failure only
    /// costs that wait.
    async fn release(mut self) {
        if self.renewed_at.is_none() {
            return;
        }
        let written = tokio::time::timeout(LEASE_REQUEST_TIMEOUT, async {
            let found = self.api.get(&self.lease_name).await?;
            self.record_observed_lease(Some(&found));
            if self
                .observed
                .as_ref()
                .is_some_and(|observed| observed.holder != self.identity)
            {
                return Ok(());
            }
            let mut record = self.build_lease(Some(&found));
            if let Some(spec) = &mut record.spec {
                spec.holder_identity = Some(String::new());
                spec.lease_duration_seconds = Some(1);
            }
            self.api
                .replace(&self.lease_name, &PostParams::default(), &record)
                .await
                .map(drop)
        });
        match written.await {
            Ok(Ok(())) => tracing::info!(
                lease = self.lease_name,
                "released the leader election Lease"
            ),
            Ok(Err(error)) => {
                tracing::warn!(%error, lease = self.lease_name, "failed to release the leader election Lease");
            }
            Err(_) => tracing::warn!(
                lease = self.lease_name,
                "timed out releasing the leader election Lease"
            ),
        }
    }
}

/// Builds the Lease `lease_name` with `identity` as its holder, by updating `before` or creating a
/// new one.
fn build_lease(lease_name: &str, identity: &str, before: Option<&Lease>) -> Lease {
    let now = MicroTime(jiff::Timestamp::now());
    let old = before
        .and_then(|lease| lease.spec.clone())
        .unwrap_or_default();
    let ours = old.holder_identity.as_deref() == Some(identity);
    let changes = old.lease_transitions.unwrap_or_default();
    let spec = LeaseSpec {
        holder_identity: Some(identity.into()),
        lease_duration_seconds: Some(LEASE_DURATION.as_secs() as i32),
        acquire_time: if ours {
            old.acquire_time
        } else {
            Some(now.clone())
        },
        lease_transitions: Some(if ours {
            changes
        } else {
            changes.saturating_add(1)
        }),
        renew_time: Some(now),
        ..LeaseSpec::default()
    };
    let metadata = match before {
        Some(lease) => lease.metadata.clone(),
        None => ObjectMeta {
            name: Some(lease_name.into()),
            ..ObjectMeta::default()
        },
    };
    Lease {
        metadata,
        spec: Some(spec),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed_lease(holder: &str, since: Instant) -> ObservedLease {
        ObservedLease {
            holder: holder.into(),
            version: "1".into(),
            duration: LEASE_DURATION,
            first_seen_at: since,
        }
    }

    #[test]
    fn lease_is_taken_only_when_free_or_expired() {
        let start = Instant::now();
        let later = start + LEASE_DURATION;
        assert_eq!(decide_lease_action(None, "a", start), LeaseAction::Acquire);
        assert_eq!(
            decide_lease_action(Some(&observed_lease("", start)), "a", start),
            LeaseAction::Acquire
        );
        assert_eq!(
            decide_lease_action(Some(&observed_lease("a", start)), "a", later),
            LeaseAction::Renew
        );
        assert_eq!(
            decide_lease_action(Some(&observed_lease("b", start)), "a", later),
            LeaseAction::Wait
        );
        let silent = later + Duration::from_millis(1);
        assert_eq!(
            decide_lease_action(Some(&observed_lease("b", start)), "a", silent),
            LeaseAction::Acquire
        );
    }

    /// A single-namespace operator must create the Lease under the name it reads, or it loses
    /// leadership after ten seconds.
    #[test]
    fn created_lease_uses_the_namespaced_name() {
        let mine = lease_name_for_namespace(Some("mail"));
        let made = build_lease(&mine, "a", None);
        assert_eq!(made.metadata.name.as_deref(), Some("postroad-leader-mail"));
        let again = build_lease(&mine, "b", Some(&made))
            .spec
            .unwrap_or_default();
        assert_eq!(again.holder_identity.as_deref(), Some("b"));
        assert_eq!(again.lease_transitions, Some(2));
    }

    #[tokio::test]
    async fn waiting_for_leadership_does_not_block_renewal() {
        let (election, mut leading) = watch::channel(false);
        election.send_replace(true);
        assert!(wait_for_leadership(&mut leading).await);
        // Use a separate thread, because a held lock would otherwise block the test too.
        let renewed = std::thread::spawn(move || election.send_replace(true));
        test_support::eventually("the renewal", || renewed.is_finished().then_some(())).await;
        drop(leading);
    }
}
