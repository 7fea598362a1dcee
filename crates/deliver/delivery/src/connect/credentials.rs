//! Credentials for authenticating to smart hosts. Loading them is up to the caller.

use std::collections::HashMap;

use resource::seal::CertificateBody;
use sasl::Secret;

/// A username and password or, for an OAuth 2.0 client, the sending mailbox and the client secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SmartHostCredential {
    /// The username, unless the smart host's config overrides it.
    pub username: String,
    /// The password, or the client secret if there is no password.
    pub password: Secret,
    /// The client secret, if there is also a password.
    pub client_secret: Option<Secret>,
    /// The OAuth 2.0 refresh token that the mailbox's owner granted.
    pub refresh_token: Option<Secret>,
    /// A TLS client certificate, or the certificate that signs OAuth 2.0 client assertions.
    pub certificate: Option<CertificateBody>,
}

impl SmartHostCredential {
    /// Returns the secret for OAuth token requests.
    pub(crate) fn client_secret(&self) -> &Secret {
        self.client_secret.as_ref().unwrap_or(&self.password)
    }
}

/// All credentials, keyed by `<namespace>/<secret>` as smart hosts reference them. On each change,
/// the provider sends a new set over the channel passed to [`crate::run`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialsBySecretName(HashMap<String, SmartHostCredential>);

impl CredentialsBySecretName {
    /// Adds a credential for the smart hosts that reference `name`.
    pub fn insert(&mut self, name: String, credential: SmartHostCredential) {
        self.0.insert(name, credential);
    }

    /// Returns the credential with this name.
    pub fn get(&self, name: &str) -> Option<&SmartHostCredential> {
        self.0.get(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_output_shows_a_password() {
        let mut all = CredentialsBySecretName::default();
        let credential = SmartHostCredential {
            username: "relay".into(),
            password: "hunter2".into(),
            client_secret: Some("hunter3".into()),
            refresh_token: Some("hunter4".into()),
            certificate: None,
        };
        all.insert("shop/ses".into(), credential);
        let shown = format!("{all:?}");
        assert!(
            shown.contains("relay") && !shown.contains("hunter"),
            "{shown}"
        );
    }
}
