//! Accepts late bounces and complaints from any client. An edge has no key to verify the address,
//! so it checks only its format.

use message::Mailbox;
use message::feedback::is_feedback_address;
use resource::Catalog;

use crate::Admission;

/// Mail class that separates feedback from the tenant's own mail in reporting and webhooks.
const CLASS: &str = "feedback";

/// RCPT: the admission of mail to a feedback address of a return path domain; `None` for any other
/// recipient.
///
/// It names no principal, so the mail is never signed.
pub fn feedback(catalog: &Catalog, recipient: &Mailbox) -> Option<Admission> {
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
