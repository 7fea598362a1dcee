//! Whom a connection, memory or a turn is charged to.

use std::net::IpAddr;
use std::sync::Arc;

/// A tenant and one of its accounts or networks. All strangers count as one tenant, with an account
/// for each source address. The default is a stranger whose address is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Owner {
    /// Empty for strangers.
    pub tenant: Arc<str>,
    pub account: Arc<str>,
}

impl Owner {
    pub fn new(tenant: impl Into<Arc<str>>, account: impl Into<Arc<str>>) -> Owner {
        Owner {
            tenant: tenant.into(),
            account: account.into(),
        }
    }

    pub fn stranger(source: Option<IpAddr>) -> Owner {
        Owner {
            account: source.map(|it| it.to_string().into()).unwrap_or_default(),
            ..Owner::default()
        }
    }

    pub fn is_stranger(&self) -> bool {
        self.tenant.is_empty()
    }
}

impl From<&resource::Account> for Owner {
    fn from(account: &resource::Account) -> Owner {
        Owner::new(account.tenant.clone(), account.name.clone())
    }
}
