//! Processes a leased item before routing: suppression checks, returned mail, delivery restrictions
//! and sender-based routes.

pub(crate) mod feedback_handler;
pub(crate) mod inbound_domains;
pub(crate) mod leases;
pub(crate) mod restrictions;
pub(crate) mod suppress;
pub(crate) mod suspects;

use std::sync::Arc;

use feedback::FeedbackDisposition;
use futures::FutureExt;
use message::Mailbox;
use proto::v1;
use proto::version::FULL_ACCOUNTING;
use resource::{Catalog, Target};
use rpc::QueueClient;
use suppression::SuppressionChecker;

use crate::attempt::DeliveryItem;
use crate::content::unsubscribe;
use crate::intake::feedback_handler::{FeedbackHandler, recipient_if_feedback_address};
use crate::intake::inbound_domains::KnownInboundDomains;
use crate::intake::restrictions::RestrictedRoute;
use crate::intake::suspects::{CrashSuspect, CrashTracker};
use crate::lifecycle::NodeLifecycle;
use crate::limits::parking::LanePauser;
use crate::live_config::LiveConfig;
use crate::outcome::DeliveryResultReporter;
use crate::route::dispatch::NextHopDispatcher;
use crate::route::resolve::RouteKey;
use crate::route::sender;

/// Checks newly leased items against suppressions and delivery restrictions, and passes them to the
/// dispatcher.
pub(crate) struct LeasedItemIntake {
    pub(crate) configured: Arc<LiveConfig>,
    pub(crate) lifecycle: NodeLifecycle,
    pub(crate) queue: QueueClient,
    pub(crate) outcomes: Arc<DeliveryResultReporter>,
    pub(crate) suppressions: Arc<SuppressionChecker>,
    pub(crate) suspects: Arc<CrashTracker>,
    pub(crate) feedback: Arc<FeedbackHandler>,
    pub(crate) inbound_domains: Arc<KnownInboundDomains>,
    pub(crate) parking: Arc<LanePauser>,
    pub(crate) dispatcher: Arc<NextHopDispatcher>,
}

impl LeasedItemIntake {
    /// Starts processing an item that is already registered as leased.
    pub(crate) fn enqueue(self: &Arc<Self>, work: DeliveryItem) {
        // A panic here must not end the caller, which keeps all leases alive.
        let (item, screen) = (work.item, async { self.check_suppressions(work) });
        self.outcomes.catch_panic(item, screen).now_or_never();
    }

    fn spawn_catching_panics(
        &self,
        item: lease::ItemId,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let outcomes = self.outcomes.clone();
        self.lifecycle.spawn(async move {
            outcomes.catch_panic(item, task).await;
        });
    }

    fn check_suppressions(self: &Arc<Self>, mut work: DeliveryItem) {
        let lookups = suppress::find_possibly_suppressed_recipients(&self.suppressions, &mut work);
        if lookups.is_empty() {
            return self.plan_unsubscribe_links(work);
        }
        let (intake, item) = (self.clone(), work.item);
        let check = async move {
            // During shutdown, skip the lookup. `admit_or_release` then releases the item.
            let lookup =
                suppress::remove_suppressed_recipients(&intake.suppressions, &mut work, lookups);
            intake.lifecycle.draining.run_until_cancelled(lookup).await;
            if !work.handout.recipients.is_empty() {
                intake.plan_unsubscribe_links(work);
            } else if intake.outcomes.admit_or_release(work.item) {
                let results = std::mem::take(&mut work.final_results);
                intake.outcomes.finish_attempt(work, results, None);
            }
        };
        self.spawn_catching_panics(item, check);
    }

    /// Decides whether an item gets unsubscribe links, and then routes it. Quotas depend on the
    /// number of recipients in a transaction, so this cannot wait until the message is signed.
    fn plan_unsubscribe_links(self: &Arc<Self>, mut work: DeliveryItem) {
        let catalog = {
            let current = self.configured.catalog.borrow();
            let current = current.as_ref();
            current
                .filter(|it| unsubscribe::may_need_links(it, &work))
                .cloned()
        };
        let Some(catalog) = catalog else {
            return self.route_unsuppressed_item(work);
        };
        if !self.outcomes.admit_or_release(work.item) {
            return;
        }
        let body_is_inline = !work.handout.body.is_empty();
        let (intake, item) = (self.clone(), work.item);
        let plan = async move {
            match unsubscribe::find_settings(&intake.queue, &catalog, &work).await {
                Ok(settings) => {
                    work.unsubscribe = settings;
                    intake.route_unsuppressed_item(work);
                }
                Err(error) => {
                    let text = error.to_string();
                    intake.outcomes.defer_without_attempt(work, "4.3.0", &text);
                }
            }
        };
        if body_is_inline {
            let _ = plan.now_or_never();
        } else {
            self.spawn_catching_panics(item, plan);
        }
    }

    /// Routes an item whose pending recipients passed the suppression check.
    fn route_unsuppressed_item(self: &Arc<Self>, work: DeliveryItem) {
        if !self.outcomes.admit_or_release(work.item) {
            return;
        }
        let Some(mut work) = self.handle_if_feedback_message(work) else {
            return;
        };
        let catalog = self.configured.catalog.borrow().clone();
        self.inbound_domains
            .remember_if_inbound(&work, catalog.as_deref());
        let reached = catalog.map(|catalog| restrictions::apply_restrictions(&catalog, &mut work));
        let destination = match reached {
            Some(RestrictedRoute::Nobody(results)) => {
                return self.outcomes.finish_attempt(work, results, None);
            }
            Some(RestrictedRoute::Inbox(inbox)) => return self.enqueue_to_inbox(work, inbox),
            Some(RestrictedRoute::Redirected(domain)) => domain,
            Some(RestrictedRoute::Destination) | None => work.destination().to_owned(),
        };
        if !self.configured.routes_by_sender() {
            return self.route_by_sender_domain(work, &destination, None);
        }
        if !work.has_trusted_sender() {
            // Route forwarded mail by the forwarding domain, because its claimed sender cannot be
            // trusted.
            let forwarder = work.addressed_domain();
            let forwarder = forwarder.as_ref().map(|domain| domain.as_str());
            return self.route_by_sender_domain(work, &destination, forwarder);
        }
        // If the header must be fetched, use a separate task so that other items do not wait.
        let body_is_inline = !work.handout.body.is_empty();
        let (intake, item) = (self.clone(), work.item);
        let find = async move {
            match sender::sending_domain(&intake.queue, &work).await {
                Ok(domain) => intake.route_by_sender_domain(work, &destination, domain.as_deref()),
                // RFC 3463 X.3.0: other mail system status.
                Err(error) => {
                    let text = error.to_string();
                    intake.outcomes.defer_without_attempt(work, "4.3.0", &text);
                }
            }
        };
        if body_is_inline {
            let _ = find.now_or_never();
        } else {
            self.spawn_catching_panics(item, find);
        }
    }

    /// Routes an item to destination `to`. `domain` is the sending domain, if known.
    fn route_by_sender_domain(&self, work: DeliveryItem, to: &str, domain: Option<&str>) {
        if !self.outcomes.admit_or_release(work.item) {
            return;
        }
        let arrived_ms = work.arrived_ms();
        let via = self
            .configured
            .route_for(to, arrived_ms, work.tenant(), domain);
        if let Some(work) = self.parking.release_if_paused(work) {
            self.dispatcher.enqueue_by_route(work, via);
        }
    }

    fn enqueue_to_inbox(&self, work: DeliveryItem, inbox: Target) {
        if !self.outcomes.admit_or_release(work.item) {
            return;
        }
        if let Some(work) = self.parking.release_if_paused(work) {
            self.dispatcher
                .enqueue_by_route(work, RouteKey::Fixed(vec![inbox]));
        }
    }

    /// Handles an item addressed to a feedback address. Returns any other item unchanged.
    fn handle_if_feedback_message(self: &Arc<Self>, work: DeliveryItem) -> Option<DeliveryItem> {
        let catalog = self.configured.catalog.borrow().clone();
        let address = catalog
            .as_ref()
            .and_then(|catalog| recipient_if_feedback_address(catalog, &work));
        let (Some(catalog), Some(address)) = (catalog, address) else {
            return Some(work);
        };
        let (intake, item) = (self.clone(), work.item);
        let task = async move {
            let reading = intake.feedback.process_message(&catalog, &work, &address);
            let disposition = intake
                .suspects
                .track_parsing(CrashSuspect::from(&work), reading)
                .await;
            match disposition {
                Ok(FeedbackDisposition::Forward(sender)) => {
                    intake.forward_to_original_sender(&catalog, work, &sender)
                }
                Ok(
                    ended @ (FeedbackDisposition::Consume(text)
                    | FeedbackDisposition::Discard(text)),
                ) => {
                    let results = work.results_for_all(&v1::RecipientResult {
                        suppressed: matches!(ended, FeedbackDisposition::Discard(_)),
                        verdict: v1::Verdict::Delivered.into(),
                        enhanced: "2.0.0".into(),
                        text: text.into(),
                        ..Default::default()
                    });
                    intake.outcomes.finish_attempt(work, results, None);
                }
                // RFC 3463 X.3.0: other mail system status.
                Err(error) => {
                    intake
                        .outcomes
                        .defer_without_attempt(work, "4.3.0", &error.to_string())
                }
            }
        };
        self.spawn_catching_panics(item, task);
        None
    }

    /// Forwards returned mail to the original sender. The item keeps its destination for queue
    /// pacing, but is routed by the sender's domain.
    fn forward_to_original_sender(
        &self,
        catalog: &Catalog,
        mut work: DeliveryItem,
        sender: &Mailbox,
    ) {
        // Only the queue knows the aliases, and which pool may send for the tenant.
        let domain = sender.destination();
        let needs_queue = catalog.pool_assignments().divides_mail()
            || (catalog.aliases_for(domain.as_str(), Some(work.tenant()))).is_some();
        if needs_queue && self.queue.current_topology().state_machine() >= FULL_ACCOUNTING {
            let results = work.results_for_all(&v1::RecipientResult {
                verdict: v1::Verdict::Delivered.into(),
                enhanced: "2.0.0".into(),
                text: "queued for the original sender".into(),
                forward_to: sender.to_string(),
                ..Default::default()
            });
            return self.outcomes.finish_attempt(work, results, None);
        }
        for recipient in &mut work.handout.recipients {
            recipient.address = sender.to_string();
            recipient.dsn = None;
        }
        match restrictions::apply_restrictions(catalog, &mut work) {
            RestrictedRoute::Nobody(results) => self.outcomes.finish_attempt(work, results, None),
            RestrictedRoute::Inbox(inbox) => self.enqueue_to_inbox(work, inbox),
            RestrictedRoute::Redirected(domain) => self.route_by_sender_domain(work, &domain, None),
            RestrictedRoute::Destination => {
                self.route_by_sender_domain(work, sender.destination().as_str(), None)
            }
        }
    }
}
