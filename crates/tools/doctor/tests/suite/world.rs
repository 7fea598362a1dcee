//! Test fixture: a correctly configured domain with its name server and MTA-STS policy host, and a
//! helper that applies proposed fixes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use dns::Resolver;
use doctor::{CheckTarget, DkimSelector, Doctor, Finding};
use net::tls::TlsClientConfigs;
use parking_lot::Mutex;
use resource::dkim::PublicKey;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use test_support::knot::{self, Knot};

pub const MTA_STS_POLICY: &str =
    "version: STSv1\nmode: enforce\nmx: mail.shop.example\nmax_age: 604800\n";
pub const SPF_RECORD_PREFIX: &str = "shop.example. IN TXT \"v=spf1";
pub const DKIM_RECORD_PREFIX: &str = "s1._domainkey.shop.example. IN TXT";
pub const DMARC_RECORD_PREFIX: &str = "_dmarc.shop.example. IN TXT";
pub const MX_RECORD_PREFIX: &str = "shop.example. IN MX";
pub const MTA_STS_RECORD_PREFIX: &str = "_mta-sts.shop.example. IN TXT";
pub const IPV4_PTR_RECORD_PREFIX: &str = "25.2.0.192.in-addr.arpa. IN PTR";
pub const IPV6_PTR_RECORD_PREFIX: &str =
    "5.2.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa. IN PTR";

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const ZONES: [&str; 2] = ["example", "arpa"];
const NS_RECORD_LINE: &str = "@ NS ns1.invalid.\n";
/// A 2048-bit RSA public key, long enough that its DKIM TXT record needs two character strings.
const RSA_2048_PUBLIC_KEY: &str = "MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEA4MyH7+sWUWXgzhxjvGRCUQ+POiTvQXLhs6pBWG0VBFE15JJTVpFdrSEPQhJYeLxQx0K3O5ngdHjae8HeR84vq/Tyg+/j1Ba9+0K+D+FS2jdIdHrs9Y3tCE6GwC9RtxbHyERV8BiiQbdfp+ZB4ZqJioMizxicvxUSQ/jwvhyn5/bO/iQ6/suRc1FggPaXvFEJEGrYVoNIt7g6zHuJPlJ7/hjIxLnUxKi4J32pS+O4oRtzjz1qKic87Ie0i6DBBXfHcLgwKdqvzEMbjNdDmQMvPduNLvNQG5dnqtSOCpEpgBR2VNmz6uBIsSqMxR9LTPX4HoIOGvVIaM44QnCr5IMlEwIDAQAB";
pub const RSA_1024_PUBLIC_KEY: &str = "MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDcLTuuqLeQSINzwvlxd2UAhZoPFyklhCuylVw2xQWgsoZSPqKw/ndeUrljd+mfKar2huvRn44YCRpDbGusHJK56EH5EZi31ejQvsgy4zloZH5iI42ABji8B4dNXCI8rTigmJR0DbwG6/S2NErVT8je0s7PVxcQL42xIdR4e6GZxwIDAQAB";

pub struct DomainFixture {
    pub subject: CheckTarget,
    /// The DNS records to serve, each as a zone file line.
    pub records: Vec<String>,
    /// The MTA-STS policy that the HTTPS host serves. `None` makes it return 404.
    policy: Arc<Mutex<Option<String>>>,
    knot: Knot,
    name_server: SocketAddr,
    policy_port: u16,
    tls: TlsClientConfigs,
}

impl DomainFixture {
    /// Starts the servers. Returns `None` if Knot is missing and skipping is allowed.
    pub async fn start() -> Option<DomainFixture> {
        let port = knot::free_port_if_installed(&[LOOPBACK])?;
        let names = vec!["mta-sts.shop.example".to_owned()];
        let certified = rcgen::generate_simple_self_signed(names).unwrap();
        let ca = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca, certified.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certified.cert.der().clone()], key)
            .unwrap();
        let listener = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
        let mut fixture = DomainFixture {
            subject: CheckTarget::default(),
            records: Vec::new(),
            policy: Arc::default(),
            knot: Knot::start(LOOPBACK, port, &ZONES.map(|zone| (zone, NS_RECORD_LINE))),
            name_server: (LOOPBACK, port).into(),
            policy_port: listener.local_addr().unwrap().port(),
            tls: TlsClientConfigs::new(Some(ca.path())).unwrap(),
        };
        let acceptor = TlsAcceptor::from(Arc::new(config));
        tokio::spawn(serve_mta_sts_policy(
            listener,
            acceptor,
            fixture.policy.clone(),
        ));
        fixture.reset();
        Some(fixture)
    }

    /// Restores the fault-free configuration.
    pub fn reset(&mut self) {
        let key = format!("v=DKIM1; k=rsa; p={RSA_2048_PUBLIC_KEY}");
        self.subject = CheckTarget {
            domain: "shop.example".into(),
            addresses: vec![
                "192.0.2.25".parse().unwrap(),
                "2001:db8::25".parse().unwrap(),
            ],
            ehlo: Some("mail.shop.example".into()),
            inbound: true,
            mx: Some("mail.shop.example".into()),
            selectors: vec![DkimSelector {
                name: "s1".into(),
                domain: "shop.example".into(),
                key: Some(PublicKey::from_txt_record(&key).unwrap()),
            }],
            ..CheckTarget::default()
        };
        self.records = vec![
            format!("{SPF_RECORD_PREFIX} ip4:192.0.2.25 ip6:2001:db8::25 -all\""),
            "shop.example. IN TXT \"site-verification=1\"".into(),
            format!(
                "{DKIM_RECORD_PREFIX} {}",
                resource::dkim::format_zone_txt(&key)
            ),
            format!("{DMARC_RECORD_PREFIX} \"v=DMARC1; p=reject\""),
            format!("{MX_RECORD_PREFIX} 10 mail.shop.example."),
            format!("{MTA_STS_RECORD_PREFIX} \"v=STSv1; id=1\""),
            "mta-sts.shop.example. IN A 127.0.0.1".into(),
            "mail.shop.example. IN A 192.0.2.25".into(),
            "mail.shop.example. IN AAAA 2001:db8::25".into(),
            format!("{IPV4_PTR_RECORD_PREFIX} mail.shop.example."),
            format!("{IPV6_PTR_RECORD_PREFIX} mail.shop.example."),
            "news.example. IN TXT \"v=spf1 ip4:198.51.100.0/24 -all\"".into(),
            "mx.hoster.example. IN A 198.51.100.7".into(),
        ];
        self.set_mta_sts_policy(Some(MTA_STS_POLICY));
    }

    /// Replaces all records that start with `prefix` by one record per suffix in `suffixes`.
    pub fn set_records(&mut self, prefix: &str, suffixes: &[&str]) {
        self.records.retain(|line| !line.starts_with(prefix));
        let lines = suffixes.iter().map(|end| format!("{prefix} {end}"));
        self.records.extend(lines);
    }

    pub fn set_mta_sts_policy(&self, policy: Option<&str>) {
        *self.policy.lock() = policy.map(str::to_owned);
    }

    /// Publishes the zones and runs the checks with an empty DNS cache.
    pub async fn run_checks(&mut self) -> Vec<Finding> {
        for zone in ZONES {
            let is_in = |line: &&String| line.contains(&format!(".{zone}. IN "));
            let lines = self.records.iter().filter(is_in);
            let text: String = lines.map(|line| format!("{line}\n")).collect();
            self.knot
                .replace_zone(zone, &format!("{NS_RECORD_LINE}{text}"));
        }
        self.run_checks_with_resolver(Resolver::with_name_servers(&[self.name_server]).unwrap())
            .await
    }

    pub async fn run_checks_with_resolver(&self, resolver: Resolver) -> Vec<Finding> {
        let doctor = Doctor {
            resolver,
            proxies: Default::default(),
            tls: self.tls.clone(),
            policy_port: self.policy_port,
        };
        doctor.run_checks(&self.subject).await
    }

    /// Applies the findings' proposed record and policy changes verbatim.
    pub fn apply_remedies(&mut self, findings: &[Finding]) {
        for finding in findings {
            for line in finding.remove.iter().map(ToString::to_string) {
                let at = self.records.iter().position(|other| *other == line);
                self.records
                    .remove(at.unwrap_or_else(|| panic!("the zone has no {line}")));
            }
            self.records
                .extend(finding.publish.iter().map(ToString::to_string));
            if let Some(file) = &finding.policy_file {
                assert_eq!(
                    file.url,
                    "https://mta-sts.shop.example/.well-known/mta-sts.txt"
                );
                self.set_mta_sts_policy(Some(&file.text));
            }
        }
    }
}

async fn serve_mta_sts_policy(
    listener: TcpListener,
    tls: TlsAcceptor,
    policy: Arc<Mutex<Option<String>>>,
) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = BufReader::new(tls.accept(stream).await.unwrap());
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut request).await.unwrap(), 0);
        }
        let policy = policy.lock().clone();
        let status = policy.as_ref().map_or("404 Not Found", |_| "200 OK");
        let body = policy.unwrap_or_default();
        let answer = format!(
            "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(answer.as_bytes()).await.unwrap();
        // The client may have disconnected already.
        let _ = stream.shutdown().await;
    }
}
