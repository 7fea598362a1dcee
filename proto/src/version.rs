//! State machine versions, which determine the features that nodes may use.

/// The newest state machine version that this program's edge and delivery nodes support.
pub const STATE_MACHINE: u32 = 5;
/// The version assumed for a program that does not report one.
pub const STATE_MACHINE_UNSAID: u32 = 3;

/// Decodes a wire version. Older programs send 0, which maps to the default.
pub fn state_machine(reported: u32) -> u32 {
    match reported {
        0 => STATE_MACHINE_UNSAID,
        reported => reported,
    }
}
