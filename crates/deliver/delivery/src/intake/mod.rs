//! Processes a leased item before routing: suppression checks, returned mail, delivery restrictions
//! and sender-based routes.

pub(crate) mod feedback_handler;
pub(crate) mod inbound_domains;
pub(crate) mod leases;
pub(crate) mod restrictions;
pub(crate) mod suppress;
pub(crate) mod suspects;

use std::sync::Arc;

use feedback::Disposition;
use futures::FutureExt;
use message::Mailbox;
use proto::v1;
use resource::{Catalog, Target};
use rpc::QueueClient;
use suppression::Checker;

use crate::attempt::DeliveryItem;
use crate::intake::feedback_handler::{FeedbackHandler, feedback_address};
use crate::intake::inbound_domains::KnownInboundDomains;
use crate::intake::restrictions::RestrictedRoute;
use crate::intake::suspects::{CrashSuspect, CrashTracker};
use crate::lifecycle::Lifecycle;
use crate::limits::parking::Parking;
use crate::live_config::LiveConfig;
use crate::outcome::Outcomes;
use crate::route::dispatch::Dispatcher;
use crate::route::resolve::RouteKey;
use crate::route::sender;

/// Checks newly leased items against suppressions and delivery restrictions, and passes them to the
/// dispatcher.
pub(crate) struct Intake {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) queue: QueueClient,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) suppressions: Arc<Checker>,
    pub(crate) suspects: Arc<CrashTracker>,
    pub(crate) feedback: Arc<FeedbackHandler>,
    pub(crate) inbound_domains: Arc<KnownInboundDomains>,
    pub(crate) parking: Arc<Parking>,
    pub(crate) dispatcher: Arc<Dispatcher>,
}

impl Intake {
    /// Starts processing an item that is already registered as leased.
    pub(crate) fn enqueue(self: &Arc<Self>, work: DeliveryItem) {
        // A panic here must not end the caller, which keeps all leases alive.
        let (item, screen) = (work.item, async { self.check_suppressions(work) });
        self.outcomes.catch_panic(item, screen).now_or_never();
    }

    fn spawn(&self, item: lease::ItemId, task: impl Future<Output = ()> + Send + 'static) {
        let outcomes = self.outcomes.clone();
        self.lifecycle.spawn(async move {
            outcomes.catch_panic(item, task).await;
        });
    }

    fn check_suppressions(self: &Arc<Self>, mut work: DeliveryItem) {
        let lookups = suppress::screen_recipients(&self.suppressions, &mut work);
        if lookups.is_empty() {
            return self.enqueue_checked(work);
        }
        let (intake, item) = (self.clone(), work.item);
        let check = async move {
            // During shutdown, skip the lookup. `admit` then releases the item.
            let lookup = suppress::apply(&intake.suppressions, &mut work, lookups);
            intake.lifecycle.draining.run_until_cancelled(lookup).await;
            if !work.handout.recipients.is_empty() {
                intake.enqueue_checked(work);
            } else if intake.outcomes.admit(work.item) {
                let results = std::mem::take(&mut work.final_results);
                intake.outcomes.finish(work, results, None);
            }
        };
        self.spawn(item, check);
    }

    /// Routes an item whose pending recipients passed the suppression check.
    fn enqueue_checked(self: &Arc<Self>, work: DeliveryItem) {
        if !self.outcomes.admit(work.item) {
            return;
        }
        let Some(mut work) = self.divert_returned(work) else {
            return;
        };
        let catalog = self.configured.catalog.borrow().clone();
        self.inbound_domains.observe(&work, catalog.as_deref());
        let reached = catalog.map(|catalog| restrictions::apply_restrictions(&catalog, &mut work));
        let destination = match reached {
            Some(RestrictedRoute::Nobody(results)) => {
                return self.outcomes.finish(work, results, None);
            }
            Some(RestrictedRoute::Inbox(inbox)) => return self.enqueue_to_inbox(work, inbox),
            Some(RestrictedRoute::Redirected(domain)) => domain,
            Some(RestrictedRoute::Destination) | None => work.destination().to_owned(),
        };
        if !self.configured.routes_by_sender() || !sender::is_trusted(&work) {
            return self.enqueue_from(work, &destination, None);
        }
        // If the header must be fetched, use a separate task so that other items do not wait.
        let body_is_inline = !work.handout.body.is_empty();
        let (intake, item) = (self.clone(), work.item);
        let find = async move {
            match sender::sending_domain(&intake.queue, &work).await {
                Ok(domain) => intake.enqueue_from(work, &destination, domain.as_deref()),
                // RFC 3463 X.3.0: other mail system status.
                Err(error) => {
                    let text = error.to_string();
                    intake.outcomes.defer_untried(work, "4.3.0", &text);
                }
            }
        };
        if body_is_inline {
            let _ = find.now_or_never();
        } else {
            self.spawn(item, find);
        }
    }

    /// Routes an item to destination `to`. `domain` is the sending domain, if known.
    fn enqueue_from(&self, work: DeliveryItem, to: &str, domain: Option<&str>) {
        if !self.outcomes.admit(work.item) {
            return;
        }
        let arrived_ms = work.arrived_ms();
        let via = self
            .configured
            .route_for(to, arrived_ms, work.tenant(), domain);
        if let Some(work) = self.parking.park_if_paused(work) {
            self.dispatcher.route(work, via);
        }
    }

    fn enqueue_to_inbox(&self, work: DeliveryItem, inbox: Target) {
        if !self.outcomes.admit(work.item) {
            return;
        }
        if let Some(work) = self.parking.park_if_paused(work) {
            self.dispatcher.route(work, RouteKey::Fixed(vec![inbox]));
        }
    }

    /// Handles an item addressed to a feedback address. Returns any other item unchanged.
    fn divert_returned(self: &Arc<Self>, work: DeliveryItem) -> Option<DeliveryItem> {
        let catalog = self.configured.catalog.borrow().clone();
        let address = catalog
            .as_ref()
            .and_then(|catalog| feedback_address(catalog, &work));
        let (Some(catalog), Some(address)) = (catalog, address) else {
            return Some(work);
        };
        let (intake, item) = (self.clone(), work.item);
        let task = async move {
            let reading = intake.feedback.read(&catalog, &work, &address);
            let disposition = intake
                .suspects
                .parse(CrashSuspect::from(&work), reading)
                .await;
            match disposition {
                Ok(Disposition::Forward(sender)) => {
                    intake.forward_returned(&catalog, work, &sender)
                }
                Ok(Disposition::Consume(text)) => {
                    let results = work.results_for_all(&v1::RecipientResult {
                        verdict: v1::Verdict::Delivered.into(),
                        enhanced: "2.0.0".into(),
                        text: text.into(),
                        ..Default::default()
                    });
                    intake.outcomes.finish(work, results, None);
                }
                // RFC 3463 X.3.0: other mail system status.
                Err(error) => intake
                    .outcomes
                    .defer_untried(work, "4.3.0", &error.to_string()),
            }
        };
        self.spawn(item, task);
        None
    }

    /// Forwards returned mail to the original sender. The item keeps its destination for queue
    /// pacing, but is routed by the sender's domain.
    fn forward_returned(&self, catalog: &Catalog, mut work: DeliveryItem, sender: &Mailbox) {
        for recipient in &mut work.handout.recipients {
            recipient.address = sender.to_string();
            recipient.dsn = None;
        }
        match restrictions::apply_restrictions(catalog, &mut work) {
            RestrictedRoute::Nobody(results) => self.outcomes.finish(work, results, None),
            RestrictedRoute::Inbox(inbox) => self.enqueue_to_inbox(work, inbox),
            RestrictedRoute::Redirected(domain) => self.enqueue_from(work, &domain, None),
            RestrictedRoute::Destination => {
                self.enqueue_from(work, sender.destination().as_str(), None)
            }
        }
    }
}
