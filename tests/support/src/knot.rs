//! Runs a Knot DNS server (Debian package `knot`) with test zones. The server stops when it is
//! dropped.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use free_port::free_port_on;

use crate::{DEADLINE, skip};

/// Locations of `knotd`. Debian installs it outside a regular user's `PATH`.
const KNOTD_PATHS: [&str; 2] = ["knotd", "/usr/sbin/knotd"];

/// Name and base64 secret of the HMAC-SHA256 key for [`Knot::start_with_updates`].
pub const UPDATE_KEY: (&str, &str) = ("update", "b25seSBmb3IgdGVzdHMgb2YgRE5TIHVwZGF0ZXMuLi4=");

/// Returns a port that is free for UDP and TCP on all addresses. If Knot is missing, calls
/// [`skip`] and returns `None`.
pub fn free_port_if_installed(addresses: &[IpAddr]) -> Option<u16> {
    if find_knotd().is_none() {
        skip("needs knotd (Debian package knot)");
        return None;
    }
    Some(free_port_on(addresses).unwrap())
}

fn find_knotd() -> Option<&'static str> {
    KNOTD_PATHS.into_iter().find(|program| {
        let version = Command::new(program)
            .arg("--version")
            .stdout(Stdio::null())
            .status();
        version.is_ok_and(|status| status.success())
    })
}

/// A running `knotd` process.
pub struct Knot {
    process: Child,
    folder: PathBuf,
    // Held so that the directory is deleted on drop.
    _temporary: tempfile::TempDir,
    listen: String,
    zones: BTreeMap<String, u32>,
}

impl Knot {
    /// Starts a server with the given zones, each a name and its records without the SOA.
    pub fn start(address: IpAddr, port: u16, zones: &[(&str, &str)]) -> Knot {
        Knot::start_with_command(address, port, zones, |program| Command::new(program))
    }

    /// Starts a Knot server with the given zones. `command` builds the command from the path of
    /// `knotd`, so that it can run in another network namespace.
    pub fn start_with_command(
        address: IpAddr,
        port: u16,
        zones: &[(&str, &str)],
        command: impl Fn(&str) -> Command,
    ) -> Knot {
        Knot::start_with_config(address, port, zones, command, "")
    }

    /// Like [`Knot::start_with_command`], and allows dynamic updates (RFC 2136) and zone transfers
    /// that are signed with [`UPDATE_KEY`].
    pub fn start_with_updates(
        address: IpAddr,
        port: u16,
        zones: &[(&str, &str)],
        command: impl Fn(&str) -> Command,
    ) -> Knot {
        let (name, secret) = UPDATE_KEY;
        let sections = format!(
            "key:\n- id: {name}\n  algorithm: hmac-sha256\n  secret: {secret}\n\
             acl:\n- id: signed\n  key: {name}\n  action: [update, transfer]\n\
             template:\n- id: default\n  acl: signed\n"
        );
        Knot::start_with_config(address, port, zones, command, &sections)
    }

    fn start_with_config(
        address: IpAddr,
        port: u16,
        zones: &[(&str, &str)],
        command: impl Fn(&str) -> Command,
        sections: &str,
    ) -> Knot {
        let temporary = tempfile::tempdir().expect("a folder");
        let folder = temporary.path().to_owned();
        let listen = format!("{address}@{port}");
        let mut config = format!(
            "server:\n  listen: {listen}\n  rundir: {0}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
             database:\n  storage: {0}\nlog:\n- target: stderr\n  any: warning\n{sections}zone:\n",
            folder.display()
        );
        for (zone, _) in zones {
            config += &format!(
                "- domain: {zone}\n  file: {}/{zone}.zone\n  zonefile-load: whole\n  journal-content: none\n",
                folder.display()
            );
        }
        fs::write(folder.join("knot.conf"), config).expect("written");
        let mut texts = BTreeMap::new();
        for (zone, records) in zones {
            texts.insert((*zone).to_owned(), 1);
            fs::write(
                folder.join(format!("{zone}.zone")),
                zone_file_text(zone, 1, records),
            )
            .expect("written");
        }
        let program = find_knotd().expect("knotd is installed");
        let process = command(program)
            .arg("--config")
            .arg(folder.join("knot.conf"))
            .stdin(Stdio::null())
            .spawn()
            .expect("knotd starts");
        let mut knot = Knot {
            process,
            folder,
            _temporary: temporary,
            listen,
            zones: texts,
        };
        knot.wait_until_loaded();
        knot
    }

    /// Replaces a zone's records and reloads it.
    pub fn replace_zone(&mut self, zone: &str, records: &str) {
        let serial = self.zones.get_mut(zone).expect("a zone of this server");
        *serial += 1;
        let serial = *serial;
        fs::write(
            self.folder.join(format!("{zone}.zone")),
            zone_file_text(zone, serial, records),
        )
        .expect("written");
        let out = self.run_knotc(&["--blocking", "zone-reload", zone]);
        assert!(out.status.success(), "{out:?}");
    }

    /// Stops the server.
    pub fn stop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }

    fn run_knotc(&self, arguments: &[&str]) -> std::process::Output {
        let program = find_knotd()
            .expect("looked for before")
            .replace("knotd", "knotc");
        Command::new(program)
            .arg("--socket")
            .arg(self.folder.join("knot.sock"))
            .args(arguments)
            .output()
            .expect("knotc runs")
    }

    fn wait_until_loaded(&mut self) {
        let start = Instant::now();
        loop {
            let out = self.run_knotc(&["zone-status"]);
            // Zones are loaded when they have a serial.
            let loaded = !String::from_utf8_lossy(&out.stdout).contains("serial: -");
            if out.status.success() && loaded {
                return;
            }
            let ended = self.process.try_wait().expect("its state");
            assert!(
                ended.is_none() && start.elapsed() < DEADLINE,
                "knotd on {} does not come up ({ended:?}): {out:?}",
                self.listen
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        self.stop();
    }
}

fn zone_file_text(zone: &str, serial: u32, records: &str) -> String {
    format!("$ORIGIN {zone}.\n$TTL 60\n@ SOA ns1 hostmaster {serial} 3600 600 86400 60\n{records}")
}
