//! The certificates that the operator makes, and the rotation of a relay's CA. Nothing here knows Kubernetes.
//!
//! ```text
//! ca.rs           one CA, generated or imported
//! state.rs        the CAs of a relay and the phase of their rotation, as they are stored
//! rotation.rs     decides the next step; pure
//! loaded.rs       asks a node which bundle and leaf it has loaded
//! self_signed.rs  a certificate for SMTP clients, for pools without another
//! ```

mod ca;
mod loaded;
#[cfg(test)]
mod model;
mod rotation;
pub mod self_signed;
mod state;
#[cfg(test)]
mod tests;

pub use ca::{Ca, ImportError, SecretData, first_certificate};
pub use loaded::{CertFingerprint, LoadedCerts, QueryError};
pub use rotation::{
    CaSource, Leaf, Node, NodeReport, RotationBlocker, RotationStep, next_rotation_step,
};
pub use state::{CaState, Phase};
