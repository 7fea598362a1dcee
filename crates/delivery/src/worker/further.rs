//! What one transaction leaves of an item: recipients for whom the host wants another one, and those that another host may
//! take.

use proto::v1;

use super::{LOST_CONNECTIONS_MAX, Worker, quit};
use crate::attempt::{self, DeliveryItem};
use crate::clock::now;
use crate::connection::Connection;
use crate::route::{Hop, Route};

/// MX hosts that may say "later" to one message in one attempt, as in Postfix. A third one would say the same, and count it.
const DEFERRING_HOSTS_MAX: usize = 2;
/// Attempts after which all hosts are asked: the best ones may be broken for good.
const ATTEMPTS_BEFORE_ALL_HOSTS: u32 = 2;

impl Worker {
    /// Sends one item in as many transactions as the host needs, one right after the other
    /// (RFC 5321 section 4.5.3.1.10). `Some(used)`: the connection is over.
    pub(super) async fn attempt(
        &mut self,
        connection: &mut Connection,
        work: DeliveryItem,
        used: bool,
    ) -> Option<bool> {
        let mut over = self.transact_catching_panics(connection, work, used).await;
        while let Some((mut work, results)) = self.next_transaction_item.take() {
            if over.is_some() {
                if work.is_delivered_in_part() || work.lost_connections >= LOST_CONNECTIONS_MAX {
                    self.end_attempt(work, results, Some(&connection.hop));
                } else {
                    // The host hung up after a refusal. The rest follows on a new connection.
                    work.lost_connections += 1;
                    self.parts.outcomes.leased().requeue(work.item);
                    (self.reconnect_item, self.retry_same_host) = (Some((work, results)), true);
                }
                break;
            }
            over = self.transact_catching_panics(connection, work, true).await;
        }
        over
    }

    /// Offers an item that no host has taken yet to the other ones, each over a connection of its own, while the one to
    /// `route.hops[at]` stands and serves the next hop: what is wrong is more often about one mail than about a host. A host with
    /// several addresses is one host (RFC 5321 section 5.1: "multihoming"): it would give the same answer at each of them, and
    /// a greylist or a rate counts each asking.
    pub(super) async fn try_other_hosts(
        &mut self,
        mut work: DeliveryItem,
        mut results: Vec<v1::RecipientResult>,
        route: &Route,
        at: usize,
    ) {
        let hops = &route.hops;
        let mut tried: Vec<&Hop> = hops.get(at).into_iter().collect();
        // One that was asked said nothing of the mail itself.
        let mut in_doubt = false;
        let mut deferring = usize::from(attempt::host_deferred(&results) && self.message_judged);
        for hop in hops.get(at + 1..).unwrap_or_default() {
            if tried.iter().any(|host| self.reply_applies_to(host, hop)) {
                continue;
            }
            let is_sparing =
                self.next_hop.via.is_by_mx() && work.handout.attempts < ATTEMPTS_BEFORE_ALL_HOSTS;
            let is_another_host = !tried.iter().any(|host| host.is_same_host(hop));
            let enough_deferrals =
                is_sparing && is_another_host && deferring >= DEFERRING_HOSTS_MAX;
            if self.parts.lifecycle.draining.is_cancelled()
                || enough_deferrals
                || !self.next_hop.may_dial(true, now())
            {
                break;
            }
            work.retain_for_next_host(&results);
            if work.handout.recipients.is_empty() {
                break;
            }
            let mut stores = &*self.parts.outcomes;
            let begun = lease::outcomes::begin_next_host(&mut stores, work.item, now());
            if let Err(stop) = begun {
                return self.parts.outcomes.give_up(work.item, stop);
            }
            self.wait_after_close().await;
            let Ok(mut connection) = self.dial(hop).await else {
                continue;
            };
            let over = self.attempt(&mut connection, work, false).await;
            if over.is_none() {
                quit(connection).await;
            }
            let (again, host_results) =
                match (self.next_host_item.take(), self.reconnect_item.take()) {
                    (Some((again, host_results)), _) => {
                        tried.push(hop);
                        (again, Some(host_results))
                    }
                    // Lost under the item: what the host before it said is the better answer.
                    (None, Some((again, host_results))) => {
                        if attempt::host_deferred(&host_results) {
                            tried.push(hop);
                            in_doubt = true;
                        }
                        (again, None)
                    }
                    (None, None) => return,
                };
            deferring += usize::from(
                host_results.as_deref().is_some_and(attempt::host_deferred) && self.message_judged,
            );
            (work, results) = (again, attempt::merge(results, host_results));
        }
        // Hosts before `at` were passed over because they could not be reached, others had no place on the route.
        let was_asked = |hop: &Hop| tried.iter().any(|host| host.is_same_host(hop));
        if in_doubt || !route.is_complete || !hops.iter().all(was_asked) {
            attempt::defer_local_rejections(&mut results);
        }
        let tenant_and_destination = (work.tenant().to_owned(), work.destination().to_owned());
        self.end_attempt(work, results, None);
        if self.setup_rejected && !self.message_judged {
            self.handle_setup_rejection(tenant_and_destination);
        }
    }

    /// What a host said at the address of `tried` holds at that of `hop` too. One that refuses this relay may take it at an address of
    /// the other family: large receivers refuse IPv6 senders whose address has no name in the DNS.
    fn reply_applies_to(&self, tried: &Hop, hop: &Hop) -> bool {
        let same_family = tried.address.is_ipv4() == hop.address.is_ipv4();
        tried.is_same_host(hop) && (same_family || !self.setup_rejected)
    }

    /// Where to connect for an item that lost its connection to `hops[at]`: there once more (`again`) if that had served
    /// others or may do better now, else at the next address, or, where the host said itself why, at the next host.
    pub(super) fn next_hop_after_loss(&self, hops: &[Hop], at: usize, again: bool) -> usize {
        if again {
            return at;
        }
        let told = |(_, results): &(DeliveryItem, Vec<v1::RecipientResult>)| {
            attempt::host_deferred(results)
        };
        match self.reconnect_item.as_ref().is_some_and(told) {
            true => next_host(hops, at),
            false => at + 1,
        }
    }
}

/// Where to connect after no session came about with `hops[at]`. "Later" holds for the whole host: it is not asked at its other
/// addresses, and no password that it refused is shown there. "No" may be about the address: large receivers refuse those of IPv6 that have
/// no name.
pub(super) fn next_hop_after_failure(
    hops: &[Hop],
    at: usize,
    failure: &v1::RecipientResult,
) -> usize {
    match failure.code / 100 {
        4 => next_host(hops, at),
        _ if hops[at].login.is_some() && !failure.never_reached => next_host(hops, at),
        _ => at + 1,
    }
}

fn next_host(hops: &[Hop], at: usize) -> usize {
    let is_next = |next: &usize| !hops[*next].is_same_host(&hops[at]);
    (at + 1..hops.len()).find(is_next).unwrap_or(hops.len())
}
