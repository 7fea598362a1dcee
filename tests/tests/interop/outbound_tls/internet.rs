//! An isolated test network with name servers, an MTA-STS policy host and all certificates.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::{Process, run, start_with_log_file};
use harness::netns::NetworkNamespace;
use harness::wait::poll_until;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PublicKeyData,
};

use super::TlsTestCase;
use super::situations::{MxCertificateKind, SIGNED_ZONE, TlsaRecordSetup, UNSIGNED_ZONE};

pub const UNBOUND_IP: &str = "127.0.0.1";
const KNOT_IP: &str = "127.0.0.2";
const MTA_STS_POLICY_HOST_IP: &str = "192.168.0.1";
/// An HTTPS server that serves the policy file named after the request's `Host`.
const POLICY_SERVER_SCRIPT: &str = r#"
import http.server, ssl, sys
class Policies(http.server.SimpleHTTPRequestHandler):
    def translate_path(self, path):
        return self.headers["Host"] + ".txt" if path == "/.well-known/mta-sts.txt" else "missing"
http.server.ThreadingHTTPServer.request_queue_size = 128
server = http.server.ThreadingHTTPServer((sys.argv[1], 443), Policies)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("web.pem")
server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"#;

type Ca = CertifiedIssuer<'static, KeyPair>;

pub struct IsolatedTestNetwork {
    // Fields are dropped in this order.
    servers: Vec<Process>,
    pub network: NetworkNamespace,
    dir: tempfile::TempDir,
}

impl IsolatedTestNetwork {
    pub fn start(cases: &[TlsTestCase]) -> Result<IsolatedTestNetwork> {
        let dir = tempfile::tempdir_in("/var/tmp")?;
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
        let mut internet = IsolatedTestNetwork {
            servers: Vec::new(),
            network: NetworkNamespace::new()?,
            dir,
        };
        let resolver = format!("nameserver {UNBOUND_IP}\noptions trust-ad\n");
        fs::write(internet.file_path("resolv.conf"), resolver)?;
        let addresses = ["address", "add", "192.168.0.1/16", "dev", "lo"];
        run(internet.command_in_network("ip").args(addresses))?;
        let records = internet.write_certificates_and_policies(cases)?;
        internet.start_name_servers(records, cases)?;
        internet.start_server(
            "python3",
            &["-c", POLICY_SERVER_SCRIPT, MTA_STS_POLICY_HOST_IP],
        )?;
        internet.wait_for_listener(&format!("{MTA_STS_POLICY_HOST_IP}:443"))?;
        Ok(internet)
    }

    pub fn file_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the path of the PEM file with a host's key and certificate chain. The file does not
    /// exist for a host without STARTTLS.
    pub fn certificate_chain_path(&self, address: &str) -> PathBuf {
        self.file_path(&format!("{address}.pem"))
    }

    /// Returns a command that runs in this network and uses its name server.
    pub fn command_in_network(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.network.command("unshare");
        let script = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
        command
            .args(["--mount", "sh", "-c", script])
            .arg(self.file_path("resolv.conf"))
            .arg(program)
            .current_dir(&self.dir);
        command
    }

    /// Waits until `address` accepts connections.
    pub fn wait_for_listener(&self, address: &str) -> Result<()> {
        let connects = || std::net::TcpStream::connect(address).is_ok();
        let wait_for_listener = self.network.run_inside(|| poll_until(connects))?;
        ensure!(
            wait_for_listener,
            "nobody listens at {address}:\n{}",
            self.logs()
        );
        Ok(())
    }

    /// Returns the tail of all logs, for failure messages.
    pub fn logs(&self) -> String {
        let all = "tail -n 20 *.log */*.log */log/*; true";
        let mut command = Command::new("sh");
        run(command.args(["-c", all]).current_dir(&self.dir)).unwrap_or_default()
    }

    fn start_server(&mut self, program: &str, arguments: &[&str]) -> Result<()> {
        let server = start_with_log_file(
            self.dir.path(),
            program,
            self.command_in_network(program).args(arguments),
        )?;
        self.servers.push(server);
        Ok(())
    }

    /// Writes the certificates and policies, and returns the DNS records.
    fn write_certificates_and_policies(
        &self,
        cases: &[TlsTestCase],
    ) -> Result<Vec<(&'static str, String)>> {
        let (trusted, unknown) = (generate_ca("trusted")?, generate_ca("unknown")?);
        fs::write(self.file_path("ca.pem"), trusted.pem())?;
        let (mut records, mut policy_hosts) = (Vec::new(), Vec::new());
        for case in cases {
            let (one, domain, host) = (&case.situation, &case.domain, &case.host);
            let mut add = |record: String| records.push((one.zone, record));
            add(format!("{domain}. MX 10 {host}."));
            add(format!("{host}. A {}", case.address));
            let is = |certificate| one.certificate == Some(certificate);
            let is_trusted = one.policy.is_some() && !is(MxCertificateKind::UnknownCa);
            let issuer = if is_trusted { &trusted } else { &unknown };
            let name = if is(MxCertificateKind::OtherName) {
                "other.test"
            } else {
                host
            };
            let year = if is(MxCertificateKind::Expired) {
                2001
            } else {
                2999
            };
            let file = self.certificate_chain_path(&case.address);
            let (own, key) = issue_certificate(issuer, vec![name.to_owned()], year, &file)?;
            if one.certificate.is_none() {
                fs::remove_file(file)?;
            }
            let tlsa = |(usage, selector, matching): (u8, u8, u8), key: &KeyPair| {
                let data = match (usage, selector) {
                    (2, _) => issuer.der().to_vec(),
                    (_, 0) => own.der().to_vec(),
                    _ => key.subject_public_key_info(),
                };
                fs::write(self.file_path("selected"), data)?;
                let program = if matching == 1 {
                    "sha256sum"
                } else {
                    "sha512sum"
                };
                let output = run(Command::new(program).arg(self.file_path("selected")))?;
                let digest = output.split(' ').next().unwrap_or_default();
                anyhow::Ok(format!(
                    "_25._tcp.{host}. TLSA {usage} {selector} {matching} {digest}"
                ))
            };
            match one.tlsa {
                TlsaRecordSetup::Absent => {}
                TlsaRecordSetup::Matching(usage, selector, matching) => {
                    add(tlsa((usage, selector, matching), &key)?)
                }
                TlsaRecordSetup::Other => add(tlsa((3, 1, 1), &KeyPair::generate()?)?),
                TlsaRecordSetup::Rollover => {
                    add(tlsa((3, 1, 1), &KeyPair::generate()?)?);
                    add(tlsa((3, 1, 1), &key)?);
                }
                // Delegate to an unsigned zone while publishing a DS record, so that validation
                // fails.
                TlsaRecordSetup::Bogus => add(format!(
                    "_tcp.{host}. NS ns\n_tcp.{host}. DS 1 13 2 {:064}",
                    0
                )),
            }
            let Some(policy) = one.policy else { continue };
            add(format!("mta-sts.{domain}. A {MTA_STS_POLICY_HOST_IP}"));
            for id in 0..policy.txt_records {
                add(format!("_mta-sts.{domain}. TXT \"v=STSv1; id={id}\""));
            }
            let (mode, mx) = (policy.mode, policy.mx.replace("DOMAIN", domain));
            let text = format!("version: STSv1\r\nmode: {mode}\r\nmx: {mx}\r\nmax_age: 86400\r\n");
            fs::write(self.file_path(&format!("mta-sts.{domain}.txt")), text)?;
            if policy.is_authentic {
                policy_hosts.push(format!("mta-sts.{domain}"));
            }
        }
        issue_certificate(&trusted, policy_hosts, 2999, &self.file_path("web.pem"))?;
        Ok(records)
    }

    fn start_name_servers(
        &mut self,
        records: Vec<(&str, String)>,
        cases: &[TlsTestCase],
    ) -> Result<()> {
        let place = self.dir.path().display().to_string();
        let mut zones = vec![SIGNED_ZONE.to_owned(), UNSIGNED_ZONE.to_owned()];
        let bogus = cases
            .iter()
            .filter(|case| case.situation.tlsa == TlsaRecordSetup::Bogus);
        zones.extend(bogus.map(|case| format!("_tcp.{}", case.host)));
        let mut knot = format!(
            "server:\n  listen: {KNOT_IP}@53\n  rundir: {place}\ndatabase:\n  storage: {place}\n\
             log:\n- target: stderr\n  any: info\npolicy:\n- id: manual\n  manual: on\n\
             template:\n- id: default\n  storage: {place}\n  dnssec-policy: manual\nzone:\n"
        );
        let mut stubs = String::new();
        for zone in &zones {
            let mut text = format!(
                "$ORIGIN {zone}.\n$TTL 600\n@ SOA ns hostmaster 1 3600 600 86400 600\n@ NS ns\nns A {KNOT_IP}\n"
            );
            for (_, record) in records.iter().filter(|(of, _)| of == zone) {
                text += &format!("{record}\n");
            }
            fs::write(self.file_path(&format!("{zone}.zone")), text)?;
            knot += &format!(
                "- domain: {zone}\n  dnssec-signing: {}\n",
                zone == SIGNED_ZONE
            );
            stubs += &format!("stub-zone:\n name: \"{zone}\"\n stub-addr: {KNOT_IP}\n");
        }
        fs::write(self.file_path("knot.conf"), knot)?;
        let keymgr = |then: &[&str]| {
            run(self
                .command_in_network("keymgr")
                .args(["-c", "knot.conf", SIGNED_ZONE])
                .args(then))
        };
        keymgr(&["generate", "algorithm=13", "ksk=yes", "zsk=yes"])?;
        let output = keymgr(&["ds"])?;
        let ds = output
            .lines()
            .next()
            .context("keymgr prints no DS record")?;
        let unbound = format!(
            "server:\n interface: {UNBOUND_IP}\n username: \"\"\n chroot: \"\"\n directory: \"{place}\"\n pidfile: \"\"\n \
             use-syslog: no\n do-not-query-localhost: no\n trust-anchor-signaling: no\n trust-anchor: \"{ds}\"\n \
             local-zone: \".\" static\n local-zone: \"{SIGNED_ZONE}\" transparent\n local-zone: \"{UNSIGNED_ZONE}\" transparent\n{stubs}"
        );
        fs::write(self.file_path("unbound.conf"), unbound)?;
        self.start_server("knotd", &["-c", "knot.conf"])?;
        // Wait for the zones, because unbound would cache their absence.
        let log = || fs::read_to_string(self.file_path("knotd.log")).unwrap_or_default();
        let loaded = || log().matches("] loaded, serial").count() == zones.len();
        ensure!(poll_until(loaded), "knot lacks zones:\n{}", log());
        self.start_server("unbound", &["-d", "-c", "unbound.conf"])?;
        self.wait_for_listener(&format!("{UNBOUND_IP}:53"))
    }
}

fn generate_ca(name: &str) -> Result<Ca> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ok(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?)
}

/// Issues a certificate that expires in `year`, and writes its key and chain to `file`.
fn issue_certificate(
    ca: &Ca,
    names: Vec<String>,
    year: i32,
    file: &Path,
) -> Result<(rcgen::Certificate, KeyPair)> {
    let mut params = CertificateParams::new(names)?;
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    let key = KeyPair::generate()?;
    let own = params.signed_by(&key, ca)?;
    fs::write(file, [key.serialize_pem(), own.pem(), ca.pem()].concat())?;
    Ok((own, key))
}
