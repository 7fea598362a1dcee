//! Continues an attempt after a transaction: further transactions with the same host, and other
//! hosts.

use proto::v1;

use super::prepare::Preparation;
use super::{ConnectionState, ConnectionWorker, LOST_CONNECTIONS_MAX, quit_and_wait_for_close};
use crate::attempt::{self, DeliveryItem};
use crate::clock::now;
use crate::connect::connection::Connection;
use crate::route::{Hop, Route};

/// Maximum number of MX hosts that may defer a message in one delivery attempt, as in Postfix. A
/// further host would most likely defer it too, and count one more attempt against this relay.
const DEFERRING_HOSTS_MAX: usize = 2;
/// Number of delivery attempts after which all MX hosts are tried, because the preferred ones may
/// be permanently broken.
const ATTEMPTS_BEFORE_ALL_HOSTS: u32 = 2;

impl ConnectionWorker {
    /// Sends an item in as many consecutive transactions as the host needs (RFC 5321 section
    /// 4.5.3.1.10).
    pub(super) async fn send_item_on_connection(
        &mut self,
        connection: &mut Connection,
        work: DeliveryItem,
        preparation: Option<Box<Preparation>>,
        used: bool,
    ) -> ConnectionState {
        connection.message_count += 1;
        let mut state = self
            .transact_catching_panics(connection, work, preparation, used)
            .await;
        while let Some((mut work, results)) = self.next_transaction_item.take() {
            self.give_back_next_item();
            if work.unsubscribe.is_some() {
                let max_messages = self.messages_per_connection();
                let is_full = connection.message_count >= max_messages;
                if (is_full || state != ConnectionState::Usable)
                    && work.plan_retry_for_remaining_links()
                {
                    self.end_attempt(work, results, Some(&connection.hop));
                    break;
                }
                connection.message_count += 1;
                connection.may_take_item_early &= connection.message_count < max_messages;
            }
            if state != ConnectionState::Usable {
                if work.is_delivered_in_part() || work.lost_connections >= LOST_CONNECTIONS_MAX {
                    self.end_attempt(work, results, Some(&connection.hop));
                } else {
                    // The host closed the connection after a rejection. Send to the remaining
                    // recipients on a new connection.
                    work.lost_connections += 1;
                    self.context
                        .outcomes
                        .leased()
                        .mark_waiting_for_connection(work.item);
                    (self.reconnect_item, self.retry_same_host) = (Some((work, results)), true);
                }
                break;
            }
            state = self
                .transact_catching_panics(connection, work, None, true)
                .await;
        }
        state
    }

    /// Offers an undelivered item to the other hosts, each on its own connection. The connection to
    /// `route.hops[at]` stays open, since the problem is more often the message than the host.
    ///
    /// A host with several addresses is tried once (RFC 5321 section 5.1, "multihoming"). Each
    /// address would give the same reply, and greylists and rate limits count every attempt.
    pub(super) async fn try_other_hosts(
        &mut self,
        mut work: DeliveryItem,
        mut results: Vec<v1::RecipientResult>,
        route: &Route,
        at: usize,
    ) {
        let hops = &route.hops;
        let mut tried: Vec<&Hop> = hops.get(at).into_iter().collect();
        // Whether some host that was tried gave no verdict on the message.
        let mut in_doubt = false;
        let mut deferring =
            usize::from(attempt::any_deferred_by_host_reply(&results) && self.message_judged);
        for hop in hops.get(at + 1..).unwrap_or_default() {
            if tried.iter().any(|host| self.reply_applies_to(host, hop)) {
                continue;
            }
            let limits_hosts =
                self.next_hop.route.is_by_mx() && work.handout.attempts < ATTEMPTS_BEFORE_ALL_HOSTS;
            let is_another_host = !tried.iter().any(|host| host.is_same_host(hop));
            let enough_deferrals =
                limits_hosts && is_another_host && deferring >= DEFERRING_HOSTS_MAX;
            if self.context.lifecycle.draining.is_cancelled()
                || enough_deferrals
                || !self.next_hop.may_dial(true, now())
            {
                break;
            }
            work.retain_for_next_host(&results);
            if work.handout.recipients.is_empty() {
                break;
            }
            let mut stores = &*self.context.outcomes;
            let begun = lease::outcomes::begin_next_host(&mut stores, work.item, now());
            if let Err(stop) = begun {
                return self.context.outcomes.abandon_attempt(work.item, stop);
            }
            self.wait_after_close().await;
            let Ok(mut connection) = self.dial(hop).await else {
                continue;
            };
            let state = self
                .send_item_on_connection(&mut connection, work, None, false)
                .await;
            if state == ConnectionState::Usable {
                quit_and_wait_for_close(connection).await;
            }
            let (again, host_results) =
                match (self.next_host_item.take(), self.reconnect_item.take()) {
                    (Some((again, host_results)), _) => {
                        tried.push(hop);
                        (again, Some(host_results))
                    }
                    // The connection was lost, so keep the previous host's results.
                    (None, Some((again, host_results))) => {
                        if attempt::any_deferred_by_host_reply(&host_results) {
                            tried.push(hop);
                            in_doubt = true;
                        }
                        (again, None)
                    }
                    (None, None) => return,
                };
            deferring += usize::from(
                host_results
                    .as_deref()
                    .is_some_and(attempt::any_deferred_by_host_reply)
                    && self.message_judged,
            );
            (work, results) = (again, attempt::merge_host_results(results, host_results));
        }
        // Hosts before `at` were unreachable, and others may not have fit in the route.
        let was_tried = |hop: &Hop| tried.iter().any(|host| host.is_same_host(hop));
        if in_doubt || !route.is_complete || !hops.iter().all(was_tried) {
            attempt::defer_local_rejections(&mut results);
        }
        let tenant_and_destination = (work.tenant().to_owned(), work.destination().to_owned());
        let is_relay_rejected = self.setup_rejected && !self.message_judged;
        // If the host is throttling, `end_attempt` decides whether to try another source address.
        let ending = if is_relay_rejected && !self.is_throttled {
            self.try_other_source(work, &results)
        } else {
            Some(work)
        };
        let is_last_source = ending.is_some() && !self.is_source_throttled;
        if let Some(work) = ending {
            self.end_attempt(work, results, None);
        }
        if is_relay_rejected {
            self.handle_setup_rejection(tenant_and_destination, is_last_source);
        }
    }

    /// Returns whether a reply from `tried` also applies to `hop`. A rejection of this relay's
    /// configuration may not apply to the other IP address family: large receivers reject IPv6
    /// senders without reverse DNS.
    fn reply_applies_to(&self, tried: &Hop, hop: &Hop) -> bool {
        let same_family = tried.address.is_ipv4() == hop.address.is_ipv4();
        tried.is_same_host(hop) && (same_family || !self.setup_rejected)
    }

    /// Returns the index of the hop to try after an item lost its connection to `hops[at]`: the
    /// same one if `again`, the next host if this one deferred, and otherwise the next address.
    pub(super) fn next_hop_after_loss(&self, hops: &[Hop], at: usize, again: bool) -> usize {
        if again {
            return at;
        }
        let was_deferred = |(_, results): &(DeliveryItem, Vec<v1::RecipientResult>)| {
            attempt::any_deferred_by_host_reply(results)
        };
        if self.reconnect_item.as_ref().is_some_and(was_deferred) {
            index_of_next_host(hops, at)
        } else {
            at + 1
        }
    }
}

/// Returns the index of the hop to try after failing to get a session with `hops[at]`. A 4xx reply
/// or a rejected login skips the host's other addresses. A 5xx reply may be address-specific: large
/// receivers reject IPv6 senders without reverse DNS.
pub(super) fn next_hop_after_failure(
    hops: &[Hop],
    at: usize,
    failure: &v1::RecipientResult,
) -> usize {
    match failure.code / 100 {
        4 => index_of_next_host(hops, at),
        _ if hops[at].login.is_some() && !failure.never_reached => index_of_next_host(hops, at),
        _ => at + 1,
    }
}

fn index_of_next_host(hops: &[Hop], at: usize) -> usize {
    let is_next = |next: &usize| !hops[*next].is_same_host(&hops[at]);
    (at + 1..hops.len()).find(is_next).unwrap_or(hops.len())
}
