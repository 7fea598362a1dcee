//! Tests that `caSecretName` applies to deliveries and recipient checks.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use harness::wait::{check_time_limit, wait_for_text, wait_until};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// Writes a certificate for 127.0.0.1 into `dir` and returns its CA's certificate.
pub fn write_loopback_certificate(dir: &Path) -> String {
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

/// Writes a `RelayDomain` with the given `inbound` settings to `name`.yaml. The name `domain`
/// overwrites the file that `TestEnv::new` wrote for example.com.
fn write_inbound_domain(env: &TestEnv, name: &str, domain: &str, inbound: &str) {
    let resource = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
         spec: {{domain: {domain}, inbound: {{{inbound}}}}}\n"
    );
    env.write_resource_file(name, &resource);
}

/// Sends a message. Returns whether the relay accepted it, and the output of `send_message`.
fn try_send_message(env: &TestEnv, to: &str) -> (bool, String) {
    let server = env.smtp_address().to_string();
    let mut command = env.postroad_command(&["send", "--from", "a@elsewhere.example", "--to", to]);
    command.args(["--hostname", "client.example", "--server", &server]);
    let out = command.output().unwrap();
    let output = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    (out.status.success(), output)
}

/// Delivery to a target server with a private CA works once the CA's Secret exists. The target is a
/// second relay, which accepts only the recipient `ann` at two of its domains.
#[test]
fn private_ca_target_works_once_its_secret_exists() {
    let sink = SmtpServer::start();
    let target = TestEnv::new(sink.port());
    let listed = format!(
        "targets: [{{host: 127.0.0.1, port: {}}}], recipients: {{mode: List, list: [ann]}}",
        sink.port()
    );
    write_inbound_domain(&target, "shop", "shop.example", &listed);
    write_inbound_domain(&target, "other", "other.example", &listed);
    let tls = target.dir.path().join("tls");
    let ca = write_loopback_certificate(&tls);
    let _target = target
        .start(&[
            "--hostname",
            "target.example",
            "--tls",
            tls.to_str().unwrap(),
        ])
        .unwrap();

    let port = target.smtp_address().port();
    let env = TestEnv::new(port);
    let server = format!("host: 127.0.0.1, port: {port}, tls: Required");
    let with_ca = format!("targets: [{{{server}, caSecretName: company}}]");
    let without_ca = format!("targets: [{{{server}}}]");
    let checked = |targets: &str| format!("{targets}, recipients: {{mode: CallForward}}");
    write_inbound_domain(&env, "domain", "example.com", &with_ca);
    write_inbound_domain(&env, "shop", "shop.example", &checked(&with_ca));
    write_inbound_domain(&env, "other", "other.example", &checked(&without_ca));
    let _up = env.start(&[]).unwrap();

    env.send_message(b"Subject: private\n\nbody\n");
    let waiting = || crate::queue_list_json(&env, &[]).to_string();
    wait_for_text(waiting, |list| {
        list.contains("the CA Secret default/company does not exist")
    });
    assert!(sink.is_silent_for(Duration::ZERO));

    let secret = env.resource_dir().join("secrets/company");
    fs::create_dir_all(&secret).unwrap();
    fs::write(secret.join("ca.crt"), ca).unwrap();
    let written = Instant::now();
    let arrived = sink.next_message().text();
    // An ordinary retry would come after a minute.
    check_time_limit("the retry", written.elapsed(), Duration::from_secs(30)).unwrap();
    assert!(arrived.contains("Subject: private"), "{arrived}");

    // Retry, because the edge accepts the recipient if the target is slow to answer the recipient
    // check.
    wait_until(|| {
        let (accepted, output) = try_send_message(&env, "eve@shop.example");
        !accepted && output.contains("550 ")
    });
    // This domain names no CA Secret, so the edge cannot verify recipients with the target and
    // accepts them all.
    let (accepted, output) = try_send_message(&env, "eve@other.example");
    assert!(accepted, "{output}");
}
