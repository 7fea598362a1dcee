//! Helpers for alert tests: a node's metrics port, and certificates that expire soon.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use rpc::{Role, pki};

use super::Cluster;

impl Cluster {
    /// Returns the loopback port on which a node serves `/metrics`.
    pub fn admin_port(&self, name: &str) -> Result<u16> {
        Ok(self
            .node_configs
            .get(name)
            .context("no such node")?
            .admin_port)
    }

    /// Gives an edge or delivery node a new certificate with this lifetime.
    pub fn replace_certificate(&self, role: Role, name: &str, lifetime: Duration) -> Result<()> {
        let dir = self.dir.path().join("ca");
        let ca = pki::CertificateAndKey {
            certificate: fs::read_to_string(dir.join(pki::CA_CERTIFICATE_FILE))?,
            key: fs::read_to_string(dir.join(pki::CA_KEY_FILE))?,
        };
        let leaf = pki::generate_leaf_certificate(&ca, role, name, SystemTime::now(), lifetime)?;
        fs::write(self.pki_dir(name).join(pki::NODE_KEY_FILE), leaf.key)?;
        fs::write(
            self.pki_dir(name).join(pki::NODE_CERTIFICATE_FILE),
            leaf.certificate,
        )?;
        Ok(())
    }
}
