//! The DKIM signature that the items of one message share; `dkim/` computes it.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use lease::sharing::{RewrittenFields, SignatureForms};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::content::form::MessageForm;
use crate::content::header_edit::HeaderEdit;

/// The result of signing a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SigningResult {
    /// The DKIM-Signature fields to prepend, with CRLF. Empty if unsigned.
    pub(crate) fields: Bytes,
    /// Selectors of the keys that signed.
    pub(crate) selectors: Vec<String>,
    /// The form in which the message was signed and must be sent.
    pub(crate) form: MessageForm,
    /// Whether to defer the message because it must be signed and no key is available.
    pub(crate) must_defer: bool,
}

/// One message's lazily computed signatures: one per header edit and set of fields that the next
/// hop rewrites.
#[derive(Debug, Default)]
pub(crate) struct Signature(Mutex<HashMap<HeaderEdit, SignatureForms<OnceCell<SigningResult>>>>);

impl Signature {
    pub(crate) fn slot(
        &self,
        edit: &HeaderEdit,
        rewritten: &RewrittenFields,
    ) -> Arc<OnceCell<SigningResult>> {
        let mut all = self.0.lock();
        all.entry(edit.clone())
            .or_default()
            .slot_excluding(rewritten)
    }
}
