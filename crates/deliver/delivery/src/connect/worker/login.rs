//! Connects to smart hosts that require authentication.

use std::path::Path;

use net::http::Dialer;
use proto::v1;
use resource::{Catalog, SmartHostLogin};

use super::ConnectionWorker;
use super::dial::SessionSetupError;
use crate::attempt::AttemptInfo;
use crate::connect::connection::Connection;
use crate::connect::login::{CredentialError, ResolvedLogin};
use crate::connect::oauth::TokenFetchContext;
use crate::connect::tls;
use crate::route::Hop;

impl ConnectionWorker {
    /// Connects and authenticates, unless the login is in backoff after a recent rejection.
    pub(super) async fn dial_and_log_in(
        &self,
        hop: &Hop,
        declared: &SmartHostLogin,
    ) -> Result<Connection, Box<v1::RecipientResult>> {
        let logins = &self.context.logins;
        if let Some(known) = logins.recent_failure(hop) {
            return Err(Box::new(known));
        }
        let starttls = tls::starttls_mode(hop);
        let mut login = self.resolve_login(hop, declared).await?;
        let mut dialed = self.dial_once(hop, starttls, "", Some(&login)).await;
        // Retry once: the Secret may have changed, or the token may have been revoked early.
        if matches!(dialed, Err(SessionSetupError::Login(_)))
            && (!logins.is_login_still_valid(&login) || logins.discard_token(&login).await)
        {
            login = self.resolve_login(hop, declared).await?;
            dialed = self.dial_once(hop, starttls, "", Some(&login)).await;
        }
        match dialed {
            Ok(connection) => {
                logins.record_success(hop, connection.login_mechanism());
                Ok(connection)
            }
            Err(SessionSetupError::Login(result)) => {
                logins.record_rejection(hop, &login, &result);
                Err(result)
            }
            Err(other) => Err(other.into_recipient_result()),
        }
    }

    async fn resolve_login(
        &self,
        hop: &Hop,
        declared: &SmartHostLogin,
    ) -> Result<ResolvedLogin, Box<v1::RecipientResult>> {
        let configured = &self.context.live_config;
        let catalog = configured.catalog.borrow().clone().unwrap_or_default();
        let token_file = configured.config.federated_token_file.as_deref();
        let network = TokenFetchContext {
            tls: &self.context.tls,
            dialer: Dialer {
                resolver: &self.context.resolver,
                proxies: &configured.config.proxies,
                proxy_may_resolve: is_admin_login(&catalog, declared),
            },
            allow_private: configured.allows_private_token_endpoints(),
            federated_token_file: token_file_for(&catalog, declared, token_file),
        };
        let found = self.context.logins.get(declared, network).await;
        found.map_err(|CredentialError { reason, text }| {
            // RFC 3463 X.3.5: system incorrectly configured.
            let result = AttemptInfo::for_hop(hop, 0, 0).local_deferral_result("4.3.5", &text);
            self.context
                .logins
                .record_missing_credentials(hop, reason, &result);
            Box::new(result)
        })
    }
}

fn is_pool_login(catalog: &Catalog, login: &SmartHostLogin) -> bool {
    let mut pool = catalog.pool_smart_hosts().iter();
    pool.any(|host| host.login.as_ref() == Some(login))
}

/// Whether the pool or the RelayCluster's namespace declares the login.
fn is_admin_login(catalog: &Catalog, login: &SmartHostLogin) -> bool {
    let (namespace, _) = login.credential.split_once('/').unwrap_or_default();
    is_pool_login(catalog, login) || namespace == catalog.cluster_namespace()
}

/// Returns the workload identity token file if `login` belongs to the DeliveryPool. Other logins
/// must not get the token, because it is sent to their token URL.
fn token_file_for<'a>(
    catalog: &Catalog,
    login: &SmartHostLogin,
    file: Option<&'a Path>,
) -> Option<&'a Path> {
    file.filter(|_| is_pool_login(catalog, login))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const DELIVERY_POOL_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec:
  egress:
    smartHost:
      host: one.test
      auth:
        username: relay@shop.example
        oauth: {credential: WorkloadIdentity, tokenURL: 'https://login.test/token', clientId: relay}
";

    #[test]
    fn only_the_pools_own_login_gets_the_federated_token() {
        let catalog = resource::compile_files_to_catalog(vec![(
            "pool.yaml".into(),
            DELIVERY_POOL_YAML.into(),
        )])
        .unwrap();
        let own = catalog.pool_smart_hosts()[0].login.clone().unwrap();
        let file = Some(Path::new("token"));
        assert_eq!(token_file_for(&catalog, &own, file), file);

        let mut other_namespace = own.clone();
        other_namespace.credential = "shop/".into();
        let mut other_url = own.clone();
        let client = Arc::make_mut(other_url.oauth.as_mut().unwrap());
        client.token_url = "https://tenant.test/token".into();
        for login in [other_namespace, other_url] {
            assert_eq!(token_file_for(&catalog, &login, file), None, "{login:?}");
        }
    }
}
