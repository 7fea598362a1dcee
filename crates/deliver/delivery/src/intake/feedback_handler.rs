//! Signs outgoing return paths and processes mail sent back to them. The logic is in the `feedback`
//! crate.

use std::sync::Arc;

use feedback::{FeedbackDisposition, FeedbackMessage, ReturnPathService};
use message::feedback::{is_feedback_address, return_path_field};
use message::{Mailbox, ReversePath};
use resource::Catalog;
use rpc::QueueClient;
use turns::Turns;

use crate::attempt::DeliveryItem;
use crate::content::body::{BodyReadError, BodyReader};
use crate::content::form::MessageConversion;
use crate::live_config::LiveConfig;

/// Maximum bounces and complaints processed concurrently. Each holds up to 1 MiB and searches the
/// history.
const MAX_CONCURRENT_REPORTS: usize = 4;

/// Signs return paths and processes late bounces and complaints.
pub(crate) struct FeedbackHandler {
    paths: ReturnPathService,
    permits: Turns,
    configured: Arc<LiveConfig>,
    queue: QueueClient,
}

/// Why a message to a feedback address cannot be processed now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FeedbackProcessingError {
    #[error(transparent)]
    Body(#[from] BodyReadError),
    #[error(transparent)]
    Receive(#[from] feedback::ReceiveError),
}

impl FeedbackHandler {
    pub(crate) fn new(configured: Arc<LiveConfig>, queue: QueueClient) -> FeedbackHandler {
        FeedbackHandler {
            paths: ReturnPathService::default(),
            permits: Turns::new(MAX_CONCURRENT_REPORTS, 0),
            configured,
            queue,
        }
    }

    /// Replaces the return path with a signed one, if the sender's domain enables that. Returns a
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

    /// Processes a message sent to a feedback address and returns its disposition.
    pub(crate) async fn process_message(
        &self,
        catalog: &Catalog,
        work: &DeliveryItem,
        recipient: &Mailbox,
    ) -> Result<FeedbackDisposition, FeedbackProcessingError> {
        let _permit = self.permits.take(work.tenant()).await;
        // The first chunk covers everything that is parsed of a bounce or complaint.
        let (content, _) = BodyReader::new(work, &MessageConversion::Whole)
            .next(&self.queue, work)
            .await?;
        let incoming = FeedbackMessage {
            recipient,
            tenant: catalog
                .return_path_tenant(work.destination())
                .unwrap_or_default(),
            content: &content,
            now_ms: work.handout.cluster_time_ms,
            node: &self.configured.config.name,
        };
        Ok(self
            .paths
            .process_returned_mail(&self.queue, catalog, &incoming)
            .await?)
    }
}

/// Returns the item's recipient if it is a feedback address. Edge nodes queue such a recipient as a
/// separate message.
pub(crate) fn recipient_if_feedback_address(
    catalog: &Catalog,
    work: &DeliveryItem,
) -> Option<Mailbox> {
    catalog.return_path_tenant(work.destination())?;
    let [only] = &work.handout.recipients[..] else {
        return None;
    };
    Mailbox::parse(&only.address, false)
        .ok()
        .filter(is_feedback_address)
}
