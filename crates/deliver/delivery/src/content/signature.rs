//! The DKIM signature that the items of one message share; `dkim/` computes it.

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use lease::signature_sharing::{RewrittenFields, SharedSignatureCache};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::content::form::MessageConversion;
use crate::content::header_edit::HeaderEdit;
use crate::content::loaded::LoadedBodySlot;

/// The result of signing a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SigningResult {
    /// The DKIM-Signature or ARC fields to prepend, with CRLF. Empty if unsigned.
    pub(crate) fields: Bytes,
    /// Selectors of the keys that made DKIM signatures.
    pub(crate) selectors: Vec<String>,
    /// The form in which the message was signed and must be sent.
    pub(crate) form: MessageConversion,
    /// Whether to defer the message because it must be signed and no key is available.
    pub(crate) must_defer: bool,
}

/// One message's lazily computed signatures: one per header edit and set of fields that the next
/// hop rewrites.
#[derive(Debug, Default)]
pub(crate) struct MessageSignatures {
    /// The body that is signed, while a transaction has it in memory.
    pub(crate) body: LoadedBodySlot,
    /// Identifies the keys that made the signatures and seals.
    keys: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
    by_edit: Mutex<HashMap<HeaderEdit, SharedSignatureCache<OnceCell<SigningResult>>>>,
    /// The ARC seals, by forwarding domain. A message may be addressed to several.
    seals: Mutex<HashMap<String, Arc<MessageSignatures>>>,
}

impl MessageSignatures {
    /// Forgets what other keys than these have signed. An item may wait long after the first item
    /// of its message was signed, and must not carry the signature of a withdrawn key.
    pub(crate) fn keep_only_signed_by(&self, keys: Weak<dyn Any + Send + Sync>) {
        let mut used = self.keys.lock();
        if !used.as_ref().is_some_and(|used| used.ptr_eq(&keys)) {
            *used = Some(keys);
            self.by_edit.lock().clear();
            self.seals.lock().clear();
        }
    }

    pub(crate) fn seals_of(&self, domain: &str) -> Arc<MessageSignatures> {
        self.seals.lock().entry(domain.into()).or_default().clone()
    }

    pub(crate) fn result_cell_for(
        &self,
        edit: &HeaderEdit,
        rewritten: &RewrittenFields,
    ) -> Arc<OnceCell<SigningResult>> {
        // Do not cache a signature that covers one recipient's unsubscribe link, because no other
        // transaction could use it.
        if edit.recipient_fields.is_some() {
            return Arc::default();
        }
        let mut all = self.by_edit.lock();
        all.entry(edit.clone())
            .or_default()
            .entry_excluding_fields(rewritten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_shared_only_while_the_keys_stay_the_same() {
        let (signatures, old, new) = (MessageSignatures::default(), Arc::new(1), Arc::new(2));
        let cell = |keys: &Arc<u8>| {
            signatures.keep_only_signed_by(Arc::<u8>::downgrade(keys));
            signatures.result_cell_for(&HeaderEdit::default(), &RewrittenFields::default())
        };
        cell(&old).set(SigningResult::default()).unwrap();
        assert!(cell(&old).initialized());
        assert!(!cell(&new).initialized());
    }
}
