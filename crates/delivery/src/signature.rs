//! The DKIM signature that the items of one message share; `dkim/` computes it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lease::sharing::{RewrittenFields, SignatureForms};
use tokio::sync::OnceCell;

use crate::form::MessageForm;
use crate::header_edit::HeaderEdit;
use crate::mutex::lock;

/// What became of the wish to sign.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SigningResult {
    /// Whole fields with their CRLF, to go before the message; empty: unsigned.
    pub(crate) fields: Bytes,
    /// Of the keys that signed.
    pub(crate) selectors: Vec<String>,
    /// In which the message is signed, and has to be sent.
    pub(crate) form: MessageForm,
    /// It should be signed, must not go unsigned, and no key is there.
    pub(crate) must_wait: bool,
}

/// One message's signatures, each made when first asked for: one for each header that next hops
/// get, and for each set of fields that they write themselves.
#[derive(Debug, Default)]
pub(crate) struct Signature(Mutex<HashMap<HeaderEdit, SignatureForms<OnceCell<SigningResult>>>>);

impl Signature {
    pub(crate) fn slot(
        &self,
        edit: &HeaderEdit,
        rewritten: &RewrittenFields,
    ) -> Arc<OnceCell<SigningResult>> {
        let mut all = lock(&self.0);
        all.entry(edit.clone())
            .or_default()
            .slot_excluding(rewritten)
    }
}
