//! Flags that control how edge and delivery nodes log mail addresses.

use clap::Args;
use message::AddressDetail;

/// Redaction of email addresses in logs.
#[derive(Debug, Args)]
pub struct LogAddresses {
    /// How much of each email address to log: full, domain or none [default: the RelayCluster
    /// setting, otherwise full]
    #[arg(long, env = "POSTROAD_LOG_ADDRESSES", value_name = "full|domain|none")]
    pub log_addresses: Option<AddressDetail>,
}
