//! Hosts that announce CHUNKING (RFC 3030) and fail at BDAT get DATA instead.

use smtp::client::{Outcome, Stage};

use super::Worker;
use crate::clock::now;
use crate::connection::Connection;

impl Worker {
    /// Learns from a transaction whether BDAT works with its host. `true`: the host refused the command and not the message, which may go
    /// with DATA at once.
    pub(super) fn should_retry_with_data(
        &self,
        connection: &Connection,
        outcome: &Outcome,
    ) -> bool {
        let mut all = outcome.recipients.iter();
        let sent = all.find(|one| (Stage::Data..=Stage::FinalDot).contains(&one.stage));
        let Some(sent) = sent.filter(|_| connection.uses_bdat()) else {
            return false;
        };
        let code = sent.reply.as_ref().map(|reply| reply.code);
        // Errors of syntax and sequence (RFC 5321 section 4.2.2).
        let is_refused = matches!(code, Some(500..=504));
        // A host that fell silent may have taken the message: that is retried like any other such outcome.
        if is_refused || code.is_none() {
            let hop = &connection.hop;
            self.parts.habits.note_failed_chunking(hop.address, now());
            metrics::counter!("postroad_delivery_chunking_failed_total").increment(1);
            tracing::info!(host = hop.host, address = %hop.address, code, "BDAT failed with a next hop; new connections to it use DATA");
        }
        is_refused && !sent.ambiguous
    }
}
