//! Decides which leased items may share a DKIM signature: those with the same message, tenant and
//! signed header fields.

use std::sync::Arc;

use message::Ulid;
use proto::v1;

use crate::planted::{DeliveryBug as Bug, planted};

/// The key under which DKIM signatures are shared: queue items with equal scopes use the same
/// signatures. The tenant selects the keys, and any of its principals may use them, so the
/// principal's name does not matter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SignatureScope {
    message: Ulid,
    tenant: String,
    has_principal: bool,
}

impl SignatureScope {
    /// Returns the signature-sharing scope for a leased item of `message`.
    pub fn for_handout(message: Ulid, handout: &v1::Handout) -> SignatureScope {
        let facts = handout.message.as_ref();
        let mut scope = SignatureScope {
            message,
            tenant: facts.map_or_else(String::new, |facts| facts.tenant.clone()),
            has_principal: facts.is_some_and(|facts| facts.has_principal),
        };
        if planted(Bug::SignatureSharedAcrossMessages) {
            scope.message = Ulid::from_parts(0, 0);
        }
        if planted(Bug::SignatureSharedAcrossTenants) {
            scope.tenant.clear();
        }
        scope.has_principal |= planted(Bug::SignatureIgnoresPrincipal);
        scope
    }
}

/// Header fields that no signature covers, because the next hop writes them itself.
pub type RewrittenFields = Arc<[Arc<str>]>;

/// The DKIM signatures shared by the items of one message and tenant. A signed message is converted
/// the same way for all next hops, so its signatures differ only in the excluded
/// [`RewrittenFields`].
#[derive(Debug, Default)]
pub struct SharedSignatureCache<T>(Vec<(RewrittenFields, Arc<T>)>);

impl<T: Default> SharedSignatureCache<T> {
    /// Returns the shared cache entry for the signature that omits the `rewritten` header fields,
    /// creating it on first use.
    pub fn entry_excluding_fields(&mut self, rewritten: &RewrittenFields) -> Arc<T> {
        let any = planted(Bug::SignatureIgnoresRewrittenFields);
        if let Some((_, known)) = self.0.iter().find(|(fields, _)| fields == rewritten || any) {
            return known.clone();
        }
        let fresh = Arc::<T>::default();
        self.0.push((rewritten.clone(), fresh.clone()));
        fresh
    }
}
