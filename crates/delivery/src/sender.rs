//! Whose mail an item is, where that chooses its way out: a domain may have a provider of its own.

use proto::QueueClient;

use crate::attempt::DeliveryItem;
use crate::dkim;

/// The sender is somebody of the tenant's, or the queue itself. Anybody may write the tenant's domain into mail to one of its inbound
/// domains.
pub(crate) fn is_trusted(work: &DeliveryItem) -> bool {
    let message = work.handout.message.as_ref();
    message.is_some_and(|message| message.has_principal || message.is_report)
}

/// The domain of its author, or, where the header does not name one, that of its return path; lower-case A-labels.
///
/// # Errors
/// The body cannot be read now. The return path is no substitute then: it may select another account.
pub(crate) async fn domain(
    queue: &QueueClient,
    work: &DeliveryItem,
) -> Result<Option<String>, String> {
    let header = dkim::read_header(queue, work).await?;
    let author = header.and_then(|header| header.author_domain().ok());
    Ok(author.or_else(|| return_path_domain(work)))
}

fn return_path_domain(work: &DeliveryItem) -> Option<String> {
    let path = &work.handout.message.as_ref()?.return_path;
    let (_, domain) = path.rsplit_once('@')?;
    let domain = mail::Domain::parse(domain).ok()?;
    Some(domain.as_str().to_owned())
}
