//! Tests OAuth logins with a refresh token, a certificate or a federated token.

use delivery::SmartHostCredential;
use proto::v1::Verdict;
use resource::seal::CertificateBody;

use crate::logins::{SAMPLE_MESSAGE, SmartHostFixture, oauth_fixture, oauth_manifests};
use crate::support::eventually;
use crate::support::remote::{ScriptedHost, ServerAction};
use crate::support::tokens::FakeTokenEndpoint;

const ASSERTION_FORM_PREFIX: &str = "grant_type=client_credentials&client_id=postroad&client_assertion_type=\
    urn%3Aietf%3Aparams%3Aoauth%3Aclient-assertion-type%3Ajwt-bearer&client_assertion=";

/// Sets up a smart host that uses this kind of OAuth credential. Access tokens expire immediately,
/// so each message needs a new one.
async fn fixture_with_credential(
    kind: &str,
) -> (SmartHostFixture, FakeTokenEndpoint, ScriptedHost) {
    let (mut hosts, endpoint, remote) = oauth_fixture(|_, _| ServerAction::Normal).await;
    let text = oauth_manifests(&hosts, &endpoint, true);
    let mut text = text.replace("clientId", &format!("credential: {kind}, clientId"));
    if kind == "WorkloadIdentity" {
        text = text.replace("        secretName: office\n", "");
    }
    hosts.load_manifests(text);
    set_token_response(&endpoint, "");
    (hosts, endpoint, remote)
}

fn set_token_response(endpoint: &FakeTokenEndpoint, more: &str) {
    let body = format!(r#"{{"access_token":"t1","expires_in":0{more}}}"#);
    endpoint.set_response("200 OK", &body);
}

/// Delivers a message, and returns the last token request.
async fn deliver_and_get_token_request(
    hosts: &SmartHostFixture,
    endpoint: &FakeTokenEndpoint,
    remote: &ScriptedHost,
) -> String {
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let is_closed = || (remote.record().open == 0).then_some(());
    eventually("the connection with the expired token closes", is_closed).await;
    endpoint.request_bodies().pop().unwrap()
}

#[tokio::test]
async fn a_rotated_refresh_token_is_used_until_the_secret_has_a_new_one() {
    let (hosts, endpoint, remote) = fixture_with_credential("RefreshToken").await;
    let node = hosts.start_node().await;
    // Each case has the Secret's client secret and refresh token, the refresh token that the
    // endpoint issues, and the one expected in the request.
    for (secret, stored, issued, sent) in [
        ("s1", "r1", "r2", "r1"),
        ("s2", "r1", "", "r2"),
        ("s3", "r1", "", "r2"),
        ("s3", "r9", "", "r9"),
    ] {
        set_token_response(&endpoint, &format!(r#","refresh_token":"{issued}""#));
        let credential = SmartHostCredential {
            password: secret.into(),
            refresh_token: Some(stored.into()),
            ..SmartHostCredential::default()
        };
        hosts
            .env
            .set_credential(hosts.namespaced_secret_name("office"), credential);
        let form = deliver_and_get_token_request(&hosts, &endpoint, &remote).await;
        let expected = format!(
            "grant_type=refresh_token&client_id=postroad&client_secret={secret}\
             &refresh_token={sent}&scope="
        );
        assert!(form.starts_with(&expected), "{form}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn certificate_assertion_replaces_client_secret() {
    let (hosts, endpoint, _) = fixture_with_credential("Certificate").await;
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert!(result.text.contains("is missing `tls.crt`"), "{result:?}");

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap();
    let credential = SmartHostCredential {
        password: "unused".into(),
        certificate: Some(CertificateBody {
            chain: vec![certificate.der().to_vec()],
            key: key.serialize_der(),
        }),
        ..SmartHostCredential::default()
    };
    hosts
        .env
        .set_credential(hosts.namespaced_secret_name("office"), credential);
    let result = hosts.wait_for_first_recipient_result(id, 1).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let form = endpoint.request_bodies().remove(0);
    assert!(
        form.starts_with(&format!("{ASSERTION_FORM_PREFIX}eyJ")),
        "{form}"
    );
    assert!(!form.contains("client_secret"), "{form}");
    node.shut_down().await;
}

#[tokio::test]
async fn the_federated_token_is_read_again_for_each_request() {
    let (hosts, endpoint, remote) = fixture_with_credential("WorkloadIdentity").await;
    let file = hosts.env.dir.path().join("federated");
    let mut config = hosts.node_config();
    config.federated_token_file = Some(file.clone());
    let node = hosts.env.start_node(config).await;
    for token in ["first.jwt", "second.jwt"] {
        std::fs::write(&file, format!("{token}\n")).unwrap();
        let form = deliver_and_get_token_request(&hosts, &endpoint, &remote).await;
        assert!(
            form.starts_with(&format!("{ASSERTION_FORM_PREFIX}{token}&")),
            "{form}"
        );
    }
    node.shut_down().await;
}
