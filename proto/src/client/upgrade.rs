//! The version of the state machine: who may use what.

/// The newest version whose facts this program's edges and delivery nodes know.
pub const STATE_MACHINE: u32 = 5;
/// What a program knows that does not say it.
pub const STATE_MACHINE_UNSAID: u32 = 3;

/// A version as it travels: 0 is said by programs of a time when nobody asked.
pub fn state_machine(reported: u32) -> u32 {
    match reported {
        0 => STATE_MACHINE_UNSAID,
        reported => reported,
    }
}
