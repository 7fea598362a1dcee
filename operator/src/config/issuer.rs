//! Who issues the tokens of ServiceAccounts, and with which keys it signs them. Edge nodes check tokens by these, without asking the API
//! server at each login.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::Request;
use kube::Client;
use serde::Deserialize;
use tokio::time::Instant;

use super::secrets::SecretValue;
use crate::context::Context;

/// Where an API server publishes what its tokens are checked by. Every ServiceAccount may read both, unless somebody took the ClusterRole
/// `system:service-account-issuer-discovery` away.
const DISCOVERY: &str = "/.well-known/openid-configuration";
const KEYS: &str = "/openid/v1/jwks";
/// What was read counts for so long. New keys are published before anything is signed with them.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// As the API server publishes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issuer {
    /// As tokens name it.
    pub name: String,
    /// Its public keys.
    pub jwks: String,
}

/// An API server that did not say it is not asked again for so long.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// The issuer as it was read last.
#[derive(Debug, Default)]
pub struct LastIssuer(Mutex<CachedIssuer>);

#[derive(Clone, Debug, Default)]
struct CachedIssuer {
    issuer: Option<(Instant, Issuer)>,
    /// Why it could not be read since.
    failed: Option<(Instant, String)>,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
}

/// The issuer of this Kubernetes.
pub async fn issuer(context: &Context) -> SecretValue<Issuer> {
    let cache = context.cache::<LastIssuer>();
    let last = &cache.0;
    let former = last.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let fresh = former.issuer.as_ref();
    if let Some((_, issuer)) = fresh.filter(|(read, _)| read.elapsed() < CACHE_TTL) {
        return SecretValue::Good(issuer.clone());
    }
    let known = former.issuer.map(|(_, issuer)| issuer);
    if let Some((_, text)) = former
        .failed
        .filter(|(failed_at, _)| failed_at.elapsed() < RETRY_BACKOFF)
    {
        return SecretValue::Unreadable(text, known);
    }
    let read = read(&context.client).await;
    let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
    match read {
        Ok(issuer) => {
            last.issuer = Some((Instant::now(), issuer.clone()));
            last.failed = None;
            SecretValue::Good(issuer)
        }
        Err(error) => {
            let text = format!("the API server does not say how its tokens are checked: {error}");
            last.failed = Some((Instant::now(), text.clone()));
            SecretValue::Unreadable(text, known)
        }
    }
}

async fn read(client: &Client) -> Result<Issuer, kube::Error> {
    let get = async |path: &str| {
        let request = Request::get(path).body(Vec::new());
        let request = request.map_err(kube::Error::HttpError)?;
        client.request_text(request).await
    };
    let discovery: Discovery =
        serde_json::from_str(&get(DISCOVERY).await?).map_err(kube::Error::SerdeError)?;
    Ok(Issuer {
        name: discovery.issuer,
        jwks: get(KEYS).await?,
    })
}
