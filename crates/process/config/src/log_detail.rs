//! The `logAddresses` that this process has loaded. The logger is global, and so is its setting.

use message::AddressDetail;
use parking_lot::RwLock;
use resource::Catalog;

static DECLARED: RwLock<AddressDetail> = RwLock::new(AddressDetail::Full);

/// Returns how much of an address the latest configuration lets this process log.
pub fn declared_log_detail() -> AddressDetail {
    *DECLARED.read()
}

/// Takes the setting from a configuration. Call it before logging anything about that
/// configuration.
pub(crate) fn declare_log_detail(catalog: &Catalog) {
    *DECLARED.write() = catalog.address_log_detail();
}
