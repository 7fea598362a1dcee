//! Partitions one queue node from its peers with packet filter rules on loopback. Clients still
//! reach every node.
//!
//! Each queue node runs under its own GID, by which the rules identify its packets.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};

use crate::needs::{can_use, has_programs, has_root};

/// Base GID for queue nodes, normally unused on the host.
pub const QUEUE_NODE_BASE_GID: u32 = 54_000;

static NEXT_NFT_TABLE_NUMBER: AtomicU32 = AtomicU32::new(0);

/// A network partition around one node. Healed on drop.
pub struct NetworkPartition {
    table: String,
}

impl NetworkPartition {
    /// Returns whether this machine can filter packets. If not, the caller must skip its test.
    pub fn is_possible() -> bool {
        has_root() && has_programs(&["setpriv"]) && can_use("nft", apply_nft_rules("list tables\n"))
    }

    /// Drops all traffic between the node with GID `group` and peer port `port`, and the nodes on
    /// ports `others`. Requires root and nftables.
    ///
    /// # Errors
    /// Fails if `apply_nft_rules` fails.
    pub fn isolate(group: u32, port: u16, others: &[u16]) -> Result<NetworkPartition> {
        let number = NEXT_NFT_TABLE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let table = format!("postroad_{}_{number}", std::process::id());
        let others: Vec<String> = others.iter().map(u16::to_string).collect();
        let others = others.join(", ");
        apply_nft_rules(&format!(
            "table inet {table} {{\nchain out {{\ntype filter hook output priority 0; policy accept;\n\
             oif lo meta skgid {group} tcp dport {{ {others} }} drop\n\
             oif lo meta skgid {group} tcp sport {port} drop\n\
             oif lo meta skgid != {group} tcp dport {port} drop\n}}\n}}\n"
        ))?;
        Ok(NetworkPartition { table })
    }
}

impl Drop for NetworkPartition {
    fn drop(&mut self) {
        if let Err(error) = apply_nft_rules(&format!("delete table inet {}\n", self.table)) {
            eprintln!("a packet filter stays behind: {error:#}");
        }
    }
}

fn apply_nft_rules(rules: &str) -> Result<()> {
    let mut nft = Command::new("nft")
        .args(["-f", "-"])
        .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cutting a node off needs the program nft (package nftables)")?;
    let mut stdin = nft.stdin.take().context("it was asked for")?;
    stdin.write_all(rules.as_bytes())?;
    drop(stdin);
    let output = nft.wait_with_output()?;
    ensure!(
        output.status.success(),
        "nft (it needs root): {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
