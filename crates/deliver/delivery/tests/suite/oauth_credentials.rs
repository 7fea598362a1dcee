//! Tests OAuth logins with a refresh token, a certificate or a federated token.

use delivery::Credential;
use proto::v1::Verdict;
use resource::seal::CertificateBody;

use crate::logins::{BODY, SmartHostFixture, oauth_fixture, oauth_manifests};
use crate::support::eventually;
use crate::support::remote::{Action, FakeSmtpServer};
use crate::support::tokens::TokenEndpoint;

const ASSERTION_FORM_PREFIX: &str = "grant_type=client_credentials&client_id=postroad&client_assertion_type=\
    urn%3Aietf%3Aparams%3Aoauth%3Aclient-assertion-type%3Ajwt-bearer&client_assertion=";

/// Sets up a smart host that uses this kind of OAuth credential. Access tokens expire immediately,
/// so each message needs a new one.
async fn fixture_with_credential(kind: &str) -> (SmartHostFixture, TokenEndpoint, FakeSmtpServer) {
    let (mut hosts, endpoint, remote) = oauth_fixture(|_, _| Action::Normal).await;
    let text = oauth_manifests(&hosts, &endpoint, true);
    let mut text = text.replace("clientId", &format!("credential: {kind}, clientId"));
    if kind == "WorkloadIdentity" {
        text = text.replace("        secretName: office\n", "");
    }
    hosts.declare(text);
    set_token_response(&endpoint, "");
    (hosts, endpoint, remote)
}

fn set_token_response(endpoint: &TokenEndpoint, more: &str) {
    let body = format!(r#"{{"access_token":"t1","expires_in":0{more}}}"#);
    endpoint.set_response("200 OK", &body);
}

/// Delivers a message, and returns the last token request.
async fn deliver(
    hosts: &SmartHostFixture,
    endpoint: &TokenEndpoint,
    remote: &FakeSmtpServer,
) -> String {
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let is_closed = || (remote.state.lock().open == 0).then_some(());
    eventually("the connection with the expired token closes", is_closed).await;
    endpoint.requests().pop().unwrap()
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
        let credential = Credential {
            password: secret.into(),
            refresh_token: Some(stored.into()),
            ..Credential::default()
        };
        hosts
            .env
            .set_credential(hosts.secret_key("office"), credential);
        let form = deliver(&hosts, &endpoint, &remote).await;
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
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert!(result.text.contains("holds no tls.crt"), "{result:?}");

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap();
    let credential = Credential {
        password: "unused".into(),
        certificate: Some(CertificateBody {
            chain: vec![certificate.der().to_vec()],
            key: key.serialize_der(),
        }),
        ..Credential::default()
    };
    hosts
        .env
        .set_credential(hosts.secret_key("office"), credential);
    let result = hosts.result(id, 1).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let form = endpoint.requests().remove(0);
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
    let mut config = hosts.config();
    config.federated_token_file = Some(file.clone());
    let node = hosts.env.start_node(config).await;
    for token in ["first.jwt", "second.jwt"] {
        std::fs::write(&file, format!("{token}\n")).unwrap();
        let form = deliver(&hosts, &endpoint, &remote).await;
        assert!(
            form.starts_with(&format!("{ASSERTION_FORM_PREFIX}{token}&")),
            "{form}"
        );
    }
    node.shut_down().await;
}
