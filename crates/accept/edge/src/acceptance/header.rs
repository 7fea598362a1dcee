//! Applies the tenant's rewriting to the complete header of a submitted message.

use message::Reply;
use policy::{HeaderRewriteInput, PolicyResult, Refusal};

use super::{MailClient, RefusedPart};
use crate::append::IncomingMessage;
use crate::header_repair::RepairedHeader;

impl MailClient {
    /// Rewrites `header` before it is passed on to the queue. On refusal, returns the reply, the
    /// part of the message that was refused, and a label for metrics and logs.
    pub(super) fn rewrite_header(
        &self,
        incoming: &mut IncomingMessage,
        header: &mut RepairedHeader,
    ) -> Result<(), (Reply, RefusedPart, &'static str)> {
        if self.is_local() {
            self.complete_local_header(incoming, header);
        }
        self.apply_rewriting(incoming, header).map_err(|refusal| {
            if refusal.reply == Reply::author_not_owned() {
                (refusal.reply(), RefusedPart::Author, "author")
            } else {
                (refusal.reply(), RefusedPart::Message, "header")
            }
        })
    }

    fn apply_rewriting(
        &self,
        incoming: &mut IncomingMessage,
        header: &mut RepairedHeader,
    ) -> PolicyResult {
        let input = HeaderRewriteInput {
            sender: &incoming.envelope().return_path,
            hostname: &self.hostname,
            block: header.block(),
        };
        let catalog = self.require_catalog()?;
        let rewritten = policy::rewrite_header(&catalog, &self.policy_context(), input)?;
        // With the oldest storage format, the first chunk contains the Received field. If the
        // client is slow, that chunk may have been sent before the header was complete.
        if rewritten.hides_client && !incoming.hide_client() {
            let reason = "the header arrived too slowly to hide the client's address";
            return Err(Refusal::with_visible_reason(Reply::try_again(), reason));
        }
        if let Some(block) = rewritten.block {
            incoming.replace_header(header, block);
        }
        Ok(())
    }
}
