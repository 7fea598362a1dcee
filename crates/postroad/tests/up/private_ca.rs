//! Tests that `caSecretName` applies to deliveries and recipient checks.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::world::{MockSmtpServer, TestEnv};

/// Writes a certificate for 127.0.0.1 into `dir` and returns its CA's certificate.
pub fn issue_certificate(dir: &Path) -> String {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "company");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let certificate = params.signed_by(&key, &ca).unwrap();
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("tls.crt"), certificate.pem()).unwrap();
    fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
    ca.pem()
}

/// Declares a domain in its own file. `TestEnv::new` names the file for example.com `domain`.
fn declare(env: &TestEnv, name: &str, domain: &str, inbound: &str) {
    let resource = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
         spec: {{domain: {domain}, inbound: {{{inbound}}}}}\n"
    );
    env.write_resource_file(name, &resource);
}

/// Sends a message. Returns whether the relay accepted it, and the output of `send`.
fn try_send(env: &TestEnv, to: &str) -> (bool, String) {
    let server = env.smtp_address().to_string();
    let mut command = env.command(&["send", "--from", "a@elsewhere.example", "--to", to]);
    command.args(["--hostname", "client.example", "--server", &server]);
    let out = command.output().unwrap();
    let output = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    (out.status.success(), output)
}

/// The target is a second relay, which knows only `ann` at two of its domains.
#[test]
fn private_ca_target_works_once_its_secret_exists() {
    let sink = MockSmtpServer::start();
    let target = TestEnv::new(sink.port);
    let listed = format!(
        "targets: [{{host: 127.0.0.1, port: {}}}], recipients: {{mode: List, list: [ann]}}",
        sink.port
    );
    declare(&target, "shop", "shop.example", &listed);
    declare(&target, "other", "other.example", &listed);
    let tls = target.dir.path().join("tls");
    let ca = issue_certificate(&tls);
    let _target = target.up(&[
        "--hostname",
        "target.example",
        "--tls",
        tls.to_str().unwrap(),
    ]);

    let port = target.smtp_address().port();
    let env = TestEnv::new(port);
    let server = format!("host: 127.0.0.1, port: {port}, tls: Required");
    let with_ca = format!("targets: [{{{server}, caSecretName: company}}]");
    let without_ca = format!("targets: [{{{server}}}]");
    let checked = |targets: &str| format!("{targets}, recipients: {{mode: CallForward}}");
    declare(&env, "domain", "example.com", &with_ca);
    declare(&env, "shop", "shop.example", &checked(&with_ca));
    declare(&env, "other", "other.example", &checked(&without_ca));
    let _up = env.up(&[]);

    env.send(b"Subject: private\n\nbody\n");
    let waiting = || crate::queue_list_json(&env, &[]).to_string();
    let until = Instant::now() + Duration::from_secs(60);
    while !waiting().contains("the CA Secret default/company is missing") {
        assert!(Instant::now() < until, "{}", waiting());
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(sink.is_silent_for(Duration::ZERO));

    let secret = env.resources().join("secrets/company");
    fs::create_dir_all(&secret).unwrap();
    fs::write(secret.join("ca.crt"), ca).unwrap();
    let arrived = String::from_utf8(sink.next()).unwrap();
    assert!(arrived.contains("Subject: private"), "{arrived}");

    // Retry, because the edge accepts the recipient if the target is slow to answer the recipient
    // check.
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let (accepted, output) = try_send(&env, "eve@shop.example");
        if !accepted && output.contains("550 ") {
            break;
        }
        assert!(Instant::now() < until, "{output}");
        std::thread::sleep(Duration::from_millis(50));
    }
    // This domain names no CA Secret, so the edge cannot verify recipients with the target and
    // accepts them all.
    let (accepted, output) = try_send(&env, "eve@other.example");
    assert!(accepted, "{output}");
}
