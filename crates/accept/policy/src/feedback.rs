//! Accepts late bounces and complaints from any client. An edge has no key to verify the address,
//! so it checks only its format.

use message::Mailbox;
use message::feedback::is_feedback_address;
use resource::Catalog;

use crate::Admission;

/// Mail class that separates feedback from the tenant's own mail in reporting and webhooks.
const CLASS: &str = "feedback";

/// Returns the tenant and class for mail to a feedback (bounce or complaint) address of a return
/// path domain, or `None` for any other recipient.
///
/// The admission has no principal (submitting account or network), so the mail is never
/// DKIM-signed.
pub fn feedback_admission(catalog: &Catalog, recipient: &Mailbox) -> Option<Admission> {
    if !is_feedback_address(recipient) {
        return None;
    }
    let tenant = catalog.return_path_tenant(recipient.destination().as_str())?;
    Some(Admission {
        tenant: tenant.into(),
        class: CLASS.into(),
        ..Admission::default()
    })
}
