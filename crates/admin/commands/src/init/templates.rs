//! The commented resources that `init` writes. Values are quoted as JSON, which is valid YAML.

use serde_json::json;
use settings::DEFAULT_DKIM_SELECTOR;

use super::inputs::{InitInputs, SmartHost};

pub const DKIM_SECRET_NAME: &str = "dkim";
pub const PROVIDER_SECRET_NAME: &str = "provider";
/// The implicit TLS submission port (RFC 8314).
const IMPLICIT_TLS_PORT: u16 = 465;

/// Returns the name and YAML text of each resource file that `postroad init` writes.
pub fn resource_files(answers: &InitInputs) -> Vec<(String, String)> {
    let mut files = vec![
        (
            "relay.yaml".to_owned(),
            relay_yaml(&answers.hostname, &answers.domain),
        ),
        ("domain.yaml".to_owned(), domain(answers)),
    ];
    if let Some(smart_host) = &answers.smart_host {
        files.push(("provider.yaml".to_owned(), smart_host_yaml(smart_host)));
    }
    files
}

pub fn relay_yaml(hostname: &str, relay_domain_yaml: &str) -> String {
    let hostname = json!(hostname);
    let postmaster = json!(format!("postmaster@{relay_domain_yaml}"));
    format!(
        "# A running relay picks up changes to this directory within seconds.
# `postroad check -f DIR` validates the files and explains what they do.
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {{name: postroad}}
spec:
  # The hostname used in the SMTP greeting, in EHLO and in Received headers.
  hostname: {hostname}
---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {{name: edge}}
spec:
  # Mail to the relay's postmaster goes to this address. Use a monitored mailbox.
  postmaster: {postmaster}
"
    )
}

fn domain(answers: &InitInputs) -> String {
    let relay_domain_yaml = json!(answers.domain);
    format!(
        "# The domain that your applications send from. Add one RelayDomain for each additional domain.
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: main}}
spec:
  domain: {relay_domain_yaml}
  outbound:
    # Networks that may send without logging in, such as [10.0.0.0/8]. Other clients need an account.
    # Add 127.0.0.1/32 to let the users of this machine send, also with the sendmail command.
    networks: []
    dkim:
      mode: Imported
      # The key is in secrets/{DKIM_SECRET_NAME}/private.key. Create more keys with `postroad dkim generate`.
      keys:
        - {{selector: {DEFAULT_DKIM_SELECTOR}, secretName: {DKIM_SECRET_NAME}}}
"
    )
}

/// Returns YAML with one RelayDomain per domain, with DKIM off because the smart host provider
/// signs.
pub fn unsigned_domains_yaml(domains: &[String], networks: &[&str]) -> String {
    let networks = json!(networks);
    let document = |(index, relay_domain_yaml): (usize, &String)| {
        let relay_domain_yaml = json!(relay_domain_yaml);
        format!(
            "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: sender-{index}}}
spec:
  domain: {relay_domain_yaml}
  outbound:
    networks: {networks}
    dkim: {{mode: Off}}
"
        )
    };
    let documents: Vec<String> = domains.iter().enumerate().map(document).collect();
    documents.join("---\n")
}

pub fn smart_host_yaml(smart_host: &SmartHost) -> String {
    let (host, port) = (json!(smart_host.host), smart_host.port);
    let tls = if port == IMPLICIT_TLS_PORT {
        "Implicit"
    } else {
        "Required"
    };
    let mut text = format!(
        "# All mail is sent through this provider. Delete this file to deliver directly.
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {{name: out}}
spec:
  egress:
    smartHost:
      host: {host}
      port: {port}
      # Required uses STARTTLS; Implicit uses TLS from the start. Both verify the certificate.
      tls: {tls}
      # The credentials are in secrets/{PROVIDER_SECRET_NAME}/username and secrets/{PROVIDER_SECRET_NAME}/password.
      auth: {{secretName: {PROVIDER_SECRET_NAME}}}
"
    );
    if let Some(preset) = smart_host.preset_and_default_server {
        text.push_str("      # Applies this provider's published sending limits.\n");
        text.push_str(&format!("      provider: {}\n", json!(preset)));
    }
    text
}

#[cfg(test)]
mod tests {
    use resource::SmartHostProvider;

    use super::*;

    #[test]
    fn the_resources_compile_with_and_without_a_provider() {
        let provider = SmartHost {
            host: "smtp.example.com".into(),
            port: IMPLICIT_TLS_PORT,
            preset_and_default_server: Some(SmartHostProvider::AmazonSES),
            username: "ann".into(),
            password: "secret".into(),
        };
        for smart_host in [None, Some(provider)] {
            let answers = InitInputs {
                domain: "shop.example".into(),
                hostname: "mail.shop.example".into(),
                smart_host,
                account: "app".into(),
            };
            let compiled = resource::compile_dir(resource_files(&answers)).unwrap();
            assert_eq!(compiled.keys.len(), 1);
        }
    }
}
