//! Flags that control how edge and delivery nodes log mail addresses.

use clap::Args;
use message::AddressDetail;

/// What the log shows of people's addresses.
#[derive(Debug, Args)]
pub struct LogAddresses {
    /// How much of people's addresses the log shows: full, domain or none [default: as the RelayCluster says, else full]
    #[arg(long, env = "POSTROAD_LOG_ADDRESSES", value_name = "full|domain|none")]
    pub log_addresses: Option<AddressDetail>,
}
