//! State machine versions, which determine the features that nodes may use.

/// The newest state machine version that this program's edge and delivery nodes support.
pub const STATE_MACHINE: u32 = 7;
/// The first state machine version that stores idempotency keys, labels, send times, rewritten
/// addresses and source addresses, and whose queue nodes lease by tenant.
pub const SEND_OPTIONS: u32 = 6;
/// The first state machine version that accounts for every recipient and for the relay's own mail.
/// The `version` module of the `queue` crate lists what it adds.
pub const FULL_ACCOUNTING: u32 = 7;
/// The state machine version assumed for a node that does not report one.
pub const STATE_MACHINE_UNSAID: u32 = 3;

/// Returns the state machine version that a node reported. Older nodes send 0, which maps to the
/// default version.
pub fn state_machine(reported: u32) -> u32 {
    match reported {
        0 => STATE_MACHINE_UNSAID,
        reported => reported,
    }
}
