//! Signed return paths on the way out, and the mail that comes back to them. The crate `feedback` decides.

use std::sync::Arc;

use feedback::{Disposition, Incoming, ReturnPaths};
use mail::feedback::{is_feedback_address, return_path_field};
use mail::{Mailbox, ReversePath};
use proto::QueueClient;
use resource::Catalog;
use tokio::sync::Semaphore;

use crate::attempt::DeliveryItem;
use crate::body::Body;
use crate::configured::LiveConfig;
use crate::form::MessageForm;

/// Reports that a node processes at once. Each holds up to 1 MiB and searches the history.
const MAX_CONCURRENT_REPORTS: usize = 4;

/// What a node keeps for returned mail.
pub(crate) struct FeedbackHandler {
    paths: ReturnPaths,
    permits: Semaphore,
    configured: Arc<LiveConfig>,
    queue: QueueClient,
}

impl FeedbackHandler {
    pub(crate) fn new(configured: Arc<LiveConfig>, queue: QueueClient) -> FeedbackHandler {
        FeedbackHandler {
            paths: ReturnPaths::default(),
            permits: Semaphore::new(MAX_CONCURRENT_REPORTS),
            configured,
            queue,
        }
    }

    /// Replaces the return path with a signed one, if the sender's domain asks for that. Gives the
    /// header field that repeats it, for complaints in which the return path is redacted.
    pub(crate) async fn sign_return_path(
        &self,
        work: &DeliveryItem,
        path: &mut ReversePath,
    ) -> Option<String> {
        let test_domain = self.configured.config.test_domain;
        if test_domain.is_some_and(|domain| domain != work.destination()) {
            return None;
        }
        let catalog = self.configured.catalog.borrow().clone()?;
        let sender = path.mailbox()?;
        let item = (work.item.message, work.item.number);
        let signed = self
            .paths
            .sign(&self.queue, &catalog, item, &work.handout, sender)
            .await?;
        let field = return_path_field(&signed);
        *path = ReversePath::Mailbox(signed);
        Some(field)
    }

    /// Reads a message that came to a feedback address, and says what becomes of it.
    pub(crate) async fn read(
        &self,
        catalog: &Catalog,
        work: &DeliveryItem,
        recipient: &Mailbox,
    ) -> Result<Disposition, String> {
        let _permit = self.permits.acquire().await;
        // The first piece is longer than what is read of a report.
        let (content, _) = Body::new(work, &MessageForm::Whole)
            .next(&self.queue, work)
            .await?;
        let incoming = Incoming {
            recipient,
            tenant: catalog
                .return_path_tenant(work.destination())
                .unwrap_or_default(),
            content: &content,
            now_ms: work.handout.cluster_time_ms,
            node: &self.configured.config.name,
        };
        self.paths.receive(&self.queue, catalog, &incoming).await
    }
}

/// An edge gives a feedback address a message of its own.
pub(crate) fn feedback_address(catalog: &Catalog, work: &DeliveryItem) -> Option<Mailbox> {
    catalog.return_path_tenant(work.destination())?;
    let [only] = &work.handout.recipients[..] else {
        return None;
    };
    Mailbox::parse(&only.address, false)
        .ok()
        .filter(is_feedback_address)
}
