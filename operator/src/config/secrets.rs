//! Reads the Secrets that resources reference, and rereads them only when they change.
//!
//! Users' Secrets carry no operator label, so the names and versions of all Secrets are watched.
//! Contents are fetched individually, and only for referenced Secrets.

use std::collections::HashMap;
use std::fmt::Display;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Api;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::ControllerContext;
use crate::lookup;

/// Maximum size of a password or client secret, in bytes. The longest real ones are signed tokens
/// of about 2 KiB.
const TEXT_BYTES_MAX: usize = 8192;
/// How long a cluster's own Secrets are cached, so that a deleted cluster's keys are dropped.
const CLUSTER_SECRET_CACHE_TTL: Duration = Duration::from_secs(60);

/// The result of reading a Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretValue<T> {
    /// The Secret holds a usable value.
    Valid(T),
    /// The Secret may exist but is unusable. Holds the error and the previous value, if known.
    /// Nodes keep their copy.
    Unreadable(String, Option<T>),
    /// The Secret does not exist. Nodes drop their copy.
    Missing(String),
}

impl<T> SecretValue<T> {
    /// Returns the value that nodes should have: the current one, or the previous one if the Secret
    /// is unreadable.
    pub fn current_or_previous(&self) -> Option<&T> {
        match self {
            SecretValue::Valid(value) => Some(value),
            SecretValue::Unreadable(_, previous) => previous.as_ref(),
            SecretValue::Missing(_) => None,
        }
    }

    /// Returns a human-readable description of the problem, if any.
    pub fn error_message(&self) -> Option<&str> {
        match self {
            SecretValue::Valid(_) => None,
            SecretValue::Unreadable(text, _) | SecretValue::Missing(text) => Some(text),
        }
    }
}

/// A value derived from a Secret, cached until the Secret changes.
#[derive(Clone, Debug)]
pub struct CachedSecret<T> {
    /// The inputs to the value other than the Secret's contents.
    inputs: String,
    /// The Secret's `resourceVersion` when it was read.
    version: Option<String>,
    /// Whether the API server returned the Secret or reported it as missing.
    api_responded: bool,
    /// The derived value, or the error.
    pub value: SecretValue<T>,
}

/// Values derived from Secrets, by cluster and then by referencing resource. Entries that a cluster
/// no longer references are dropped.
#[derive(Debug)]
pub struct SecretCache<T>(Mutex<HashMap<String, HashMap<String, CachedSecret<T>>>>);

impl<T> Default for SecretCache<T> {
    fn default() -> SecretCache<T> {
        SecretCache(Mutex::default())
    }
}

impl<T> SecretCache<T> {
    /// Removes and returns a cluster's entries.
    pub fn take_cluster_entries(&self, cluster: &str) -> HashMap<String, CachedSecret<T>> {
        let mut all = self.0.lock();
        all.remove(cluster).unwrap_or_default()
    }

    /// Stores a cluster's entries.
    pub fn store_cluster_entries(&self, cluster: &str, known: HashMap<String, CachedSecret<T>>) {
        let mut all = self.0.lock();
        all.insert(cluster.to_owned(), known);
    }
}

/// A request to read a Secret and derive a value from it.
pub struct SecretReadRequest<'a> {
    /// The Secret's namespace.
    pub namespace: &'a str,
    /// The Secret's name.
    pub secret: &'a str,
    /// Other inputs to the derived value. A change here invalidates the cached result.
    pub inputs: String,
}

/// Returns the cached value if it is current. Otherwise reads the Secret and derives the value
/// again. `derive` may use milliseconds of CPU.
pub async fn read_cached<T: Clone + Send + 'static, E: Display + Send + 'static>(
    context: &ControllerContext,
    previous: Option<CachedSecret<T>>,
    request: SecretReadRequest<'_>,
    derive: impl FnOnce(&Secret) -> Result<T, E> + Send + 'static,
) -> CachedSecret<T> {
    let place = (request.namespace.to_owned(), request.secret.to_owned());
    let read = previous.as_ref().and_then(|made| made.version.as_deref());
    let is_current = context.index.secrets.is_current(place, read);
    let before = match previous {
        Some(made) if is_current && made.api_responded && made.inputs == request.inputs => {
            return made;
        }
        Some(made) => made.value.current_or_previous().cloned(),
        None => None,
    };
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), request.namespace);
    let answer = lookup::get(&secrets, request.secret).await;
    let answered = answer.is_ok();
    let (version, found) = match answer {
        Ok(Some(secret)) => {
            let version = secret.resource_version();
            let made = tokio::task::spawn_blocking(move || derive(&secret)).await;
            let unreadable = |error: &dyn Display| {
                SecretValue::Unreadable(format!("Secret {} {error}", request.secret), before)
            };
            let found = match made {
                Ok(Ok(value)) => SecretValue::Valid(value),
                Ok(Err(error)) => unreadable(&error),
                Err(panic) => unreadable(&panic),
            };
            (version, found)
        }
        Ok(None) => {
            let text = format!("Secret {} not found in this namespace", request.secret);
            (None, SecretValue::Missing(text))
        }
        Err(error) => {
            let text = format!("failed to read Secret {}: {error}", request.secret);
            (None, SecretValue::Unreadable(text, before))
        }
    };
    CachedSecret {
        inputs: request.inputs,
        version,
        api_responded: answered,
        value: found,
    }
}

/// The Secrets with each cluster's CA and sealing key, by namespace and name, with the time of the
/// read.
#[derive(Default)]
struct ClusterSecretCache(Mutex<HashMap<(String, String), (Instant, Secret)>>);

/// Returns one of a cluster's own Secrets, and reads it again only if it has changed or is missing.
pub async fn read_cluster_secret(
    context: &ControllerContext,
    namespace: &str,
    name: &str,
) -> kube::Result<Option<Secret>> {
    let place = (namespace.to_owned(), name.to_owned());
    let cache = context.cache::<ClusterSecretCache>();
    let previous = {
        let mut entries = cache.0.lock();
        entries.retain(|_, (read_at, _)| read_at.elapsed() < CLUSTER_SECRET_CACHE_TTL);
        entries.remove(&place)
    };
    let read = previous
        .as_ref()
        .and_then(|(_, secret)| secret.resource_version());
    // This call starts tracking the Secret, so it must come before the first read.
    let is_current = context
        .index
        .secrets
        .is_current(place.clone(), read.as_deref());
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), namespace);
    let (read_at, found) = match previous {
        Some((read_at, secret)) if is_current => (read_at, Some(secret)),
        _ => (Instant::now(), lookup::get(&secrets, name).await?),
    };
    if let Some(found) = &found {
        cache.0.lock().insert(place, (read_at, found.clone()));
    }
    Ok(found)
}

/// An unusable text value in a Secret. Each variant holds the value's key. The message is worded to
/// follow the Secret's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretTextError {
    /// The value exceeds the size limit.
    #[error("has a `{0}` value longer than {TEXT_BYTES_MAX} bytes")]
    TooLong(&'static str),
    /// The value is not UTF-8.
    #[error("has a `{0}` value that is not valid UTF-8")]
    NotUtf8(&'static str),
    /// The value is empty after trimming.
    #[error("has an empty `{0}` value")]
    Empty(&'static str),
    /// The value has a line break or another control character.
    #[error("has a `{0}` value that contains a line break or control character")]
    ControlCharacter(&'static str),
}

/// Returns the text under a key of a Secret, without the surrounding line breaks that editors and
/// shells add.
///
/// # Errors
/// Fails unless the value is one line of UTF-8. The error does not quote the value.
pub fn secret_text(secret: &Secret, key: &'static str) -> Result<Option<String>, SecretTextError> {
    let data = secret.data.as_ref();
    let Some(bytes) = data.and_then(|data| data.get(key)) else {
        return Ok(None);
    };
    if bytes.0.len() > TEXT_BYTES_MAX {
        return Err(SecretTextError::TooLong(key));
    }
    let text = std::str::from_utf8(&bytes.0).map_err(|_| SecretTextError::NotUtf8(key))?;
    let text = text.trim_matches(['\r', '\n', '\u{feff}']);
    match text {
        "" => Err(SecretTextError::Empty(key)),
        text if text.contains(char::is_control) => Err(SecretTextError::ControlCharacter(key)),
        text => Ok(Some(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn text_trims_line_breaks_and_errors_do_not_quote_it() {
        let of = |bytes: &[u8]| Secret {
            data: Some([("password".to_owned(), ByteString(bytes.into()))].into()),
            ..Secret::default()
        };
        for (bytes, found) in [
            ("hunter2", "hunter2"),
            ("hunter2\r\n", "hunter2"),
            (" a b\n\n", " a b"),
        ] {
            let read = secret_text(&of(bytes.as_bytes()), "password");
            assert_eq!(read, Ok(Some(found.to_owned())));
        }
        assert_eq!(secret_text(&of(b"x"), "username"), Ok(None));
        for bad in ["\n", "a\nb", &"a".repeat(TEXT_BYTES_MAX + 1)] {
            assert!(
                secret_text(&of(bad.as_bytes()), "password").is_err(),
                "{bad}"
            );
        }
        let fault = secret_text(&of(b"hunter\xff"), "password")
            .unwrap_err()
            .to_string();
        assert!(!fault.contains("hunter"), "{fault}");
    }
}
