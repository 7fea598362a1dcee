//! Prepares an item for sending: its signatures and the message in a form that the next hop
//! accepts.

use std::time::Instant;

use bytes::Bytes;
use message::ReversePath;
use message::mime::NextHopSupport;
use proto::v1;
use smtp::client::Transaction;

use super::WorkerContext;
use crate::attempt::{AttemptInfo, DeliveryItem};
use crate::connect::connection::Connection;
use crate::connect::null_sender;
use crate::content::body::{BodyReadError, BodyReader};
use crate::content::dkim;
use crate::content::form::MessageConversion;
use crate::content::header_edit::{HeaderEdit, HeaderEditor};
use crate::content::unsubscribe;
use crate::intake::restrictions;
use crate::intake::suspects::CrashSuspect;
use crate::route::{Hop, guard};

/// Everything needed to run one transaction.
pub(super) struct PreparedTransaction {
    pub(super) transaction: Transaction,
    /// Header fields to prepend, if any.
    pub(super) fields: Option<Bytes>,
    pub(super) body: BodyReader,
    /// Edits the header as chunks of `body` pass through.
    pub(super) editor: HeaderEditor,
    /// Selectors of the DKIM keys that signed.
    pub(super) selectors: Vec<String>,
    /// Whether the null sender may be replaced with an address if the host rejects it.
    pub(super) can_replace_null_sender: bool,
}

/// The result of preparing an item.
pub(super) struct Preparation {
    /// When work on the transaction began.
    pub(super) start: Instant,
    /// The transaction, or the result for an item that cannot be sent now. Such a failure is not
    /// the host's fault, so the connection stays usable.
    pub(super) result: Result<PreparedTransaction, v1::RecipientResult>,
}

/// Returns which forms of content the host of a connection accepts.
pub(super) fn content_support(connection: &Connection) -> NextHopSupport {
    let offered = connection.extensions();
    NextHopSupport {
        eight_bit: offered.eight_bit,
        utf8_header: offered.smtputf8,
    }
}

impl WorkerContext {
    /// Prepares an item's next transaction with `hop`.
    pub(super) async fn prepare(
        &self,
        hop: &Hop,
        support: NextHopSupport,
        work: &DeliveryItem,
        start: Instant,
    ) -> Box<Preparation> {
        let preparing = Box::pin(self.prepare_transaction(hop, support, work));
        let suspect = CrashSuspect::from(work);
        let result = self.suspects.track_parsing(suspect, preparing).await;
        Box::new(Preparation { start, result })
    }

    async fn prepare_transaction(
        &self,
        hop: &Hop,
        support: NextHopSupport,
        work: &DeliveryItem,
    ) -> Result<PreparedTransaction, v1::RecipientResult> {
        let defer = |enhanced: &str, text: &str| v1::RecipientResult {
            never_reached: true,
            ..AttemptInfo::default().local_deferral_result(enhanced, text)
        };
        let defer_for_body_error = |error: BodyReadError| defer("4.3.0", &error.to_string());
        let catalog = self
            .live_config
            .catalog
            .borrow()
            .clone()
            .unwrap_or_default();
        if let Some(sender) = guard::sender_owned_by_other_tenant(&catalog, hop, work.tenant()) {
            let text = format!(
                "the smart host's sender address {sender} is in a domain owned by another tenant; change the sender in the RelayDomain"
            );
            return Err(defer("4.3.5", &text));
        }
        let queue = &self.queue;
        let Some(mut fields) = restrictions::inbox_header_field(&catalog, hop, work) else {
            let text = "the RelayCluster's delivery.catch setting changed during this attempt; \
             the next attempt will use the new setting";
            return Err(defer("4.3.5", text));
        };
        // Keep the body in memory until the transaction has its own reader, so that signing and
        // sending share one fetch from the queue.
        let loaded = self.bodies.load(queue, work).await;
        let _loaded = loaded.map_err(defer_for_body_error)?;
        let links =
            unsubscribe::fields_for_next_recipient(&self.unsubscribe_key, queue, work).await;
        let edit = HeaderEdit {
            recipient_fields: links.map_err(|error| defer("4.3.0", &error.to_string()))?,
            ..HeaderEdit::for_hop(hop)
        };
        let (signatures, configured) = (&self.signatures, &self.live_config);
        let signed = signatures
            .sign(queue, configured, work, &edit, &hop.rewrites)
            .await;
        let signed = signed.map_err(defer_for_body_error)?;
        if signed.must_defer {
            return Err(defer("4.3.5", "no usable DKIM key for the sender's domain"));
        }
        let mut transaction = work.build_transaction(hop).map_err(|error| {
            let text = error.to_string();
            let shown = self.live_config.address_log_detail().redact(&text);
            tracing::error!(
                item = %work.item,
                text = %shown,
                "cannot deliver an invalid queue item; inspect it with `postroad queue show`",
            );
            AttemptInfo::default().local_deferral_result("4.3.0", &text)
        })?;
        let form = if signed.fields.is_empty() {
            let form = MessageConversion::for_next_hop(queue, work, support).await;
            form.map_err(defer_for_body_error)?
        } else {
            signed.form
        };
        form.update_transaction(&mut transaction);
        fields.extend(Vec::from(signed.fields));
        let was_null = transaction.envelope.return_path.mailbox().is_none();
        if let Some(address) = &hop.sender {
            let path = ReversePath::parse(address, true);
            transaction.envelope.return_path = path.map_err(|error| {
                defer(
                    "4.3.5",
                    &format!("invalid sender address configured for the smart host: {error}"),
                )
            })?;
            let mut body = BodyReader::new(work, &form);
            let mut editor = HeaderEditor::new(edit.clone());
            // Do a dry run over the header to compute the size.
            while !editor.is_header_done() {
                let (chunk, last) = body.next(queue, work).await.map_err(defer_for_body_error)?;
                let read = chunk.len() as u64;
                transaction.size += editor.push(chunk, last).len() as u64;
                transaction.size = transaction.size.saturating_sub(read);
            }
        } else {
            transaction.size += edit.recipient_fields.as_deref().map_or(0, str::len) as u64;
            let path = &mut transaction.envelope.return_path;
            if let Some(field) = self.feedback.sign_return_path(work, path).await {
                fields.extend_from_slice(field.as_bytes());
            }
        }
        let mut has_substitute = false;
        if was_null && hop.smart_host {
            let header = dkim::read_original_header(queue, work)
                .await
                .map_err(defer_for_body_error)?;
            let header = header.as_ref().map_or(&[][..], |header| header.block());
            let envelope = &mut transaction.envelope;
            let message = work
                .handout
                .message
                .as_ref()
                .filter(|_| hop.sender.is_none());
            match message
                .and_then(|message| null_sender::null_sender_replacement(&catalog, message, header))
            {
                Some(address) if work.null_sender_refused_by.as_ref() == Some(&hop.host) => {
                    envelope.return_path = ReversePath::Mailbox(address);
                }
                found => has_substitute = found.is_some(),
            }
            if envelope.return_path.mailbox().is_some() {
                fields.extend_from_slice(
                    null_sender::suppress_dsns_and_auto_replies(envelope, header).as_bytes(),
                );
            }
        }
        transaction.size += fields.len() as u64;
        Ok(PreparedTransaction {
            transaction,
            can_replace_null_sender: has_substitute,
            fields: (!fields.is_empty()).then(|| fields.into()),
            body: BodyReader::new(work, &form),
            editor: HeaderEditor::new(edit),
            selectors: signed.selectors,
        })
    }
}
