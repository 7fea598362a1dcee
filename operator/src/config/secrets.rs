//! Secrets that people name in what they declare: read when they changed, and not before.
//!
//! People's Secrets have no label of ours, so names and versions of all Secrets are followed. Contents are asked for one by one, and
//! only of those that are named.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::Api;

use crate::context::Context;
use crate::lookup;

/// Bytes of a password or client secret. The longest real ones are signed tokens of about 2 KiB.
const TEXT_BYTES_MAX: usize = 8192;

/// What a Secret gives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretValue<T> {
    /// What is needed.
    Good(T),
    /// Nothing, although it may be there: why, and what it gave before, as far as that is known. What nodes have of it stays.
    Unreadable(String, Option<T>),
    /// It is not there: what nodes had of it goes.
    Gone(String),
}

impl<T> SecretValue<T> {
    /// What nodes are to have.
    pub fn value(&self) -> Option<&T> {
        match self {
            SecretValue::Good(value) => Some(value),
            SecretValue::Unreadable(_, former) => former.as_ref(),
            SecretValue::Gone(_) => None,
        }
    }

    /// What is wrong, for people.
    pub fn fault(&self) -> Option<&str> {
        match self {
            SecretValue::Good(_) => None,
            SecretValue::Unreadable(text, _) | SecretValue::Gone(text) => Some(text),
        }
    }
}

/// What was made of a Secret, kept until it changes.
#[derive(Clone, Debug)]
pub struct CachedSecret<T> {
    /// What it was made of beside the Secret's contents.
    inputs: String,
    /// The Secret's version.
    version: Option<String>,
    /// The API server gave it, or said that it is not there.
    answered: bool,
    /// What it came to.
    pub found: SecretValue<T>,
}

/// What was made of Secrets, by cluster, and there by who names them. What a cluster declares no more is forgotten.
#[derive(Debug)]
pub struct SecretCache<T>(Mutex<HashMap<String, HashMap<String, CachedSecret<T>>>>);

impl<T> Default for SecretCache<T> {
    fn default() -> SecretCache<T> {
        SecretCache(Mutex::default())
    }
}

impl<T> SecretCache<T> {
    /// Takes out what is known for a cluster.
    pub fn take(&self, cluster: &str) -> HashMap<String, CachedSecret<T>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.remove(cluster).unwrap_or_default()
    }

    /// Keeps what is known for a cluster.
    pub fn store(&self, cluster: &str, known: HashMap<String, CachedSecret<T>>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.insert(cluster.to_owned(), known);
    }
}

/// A Secret that is named, and what is made of it.
pub struct SecretRequest<'a> {
    /// Its namespace.
    pub namespace: &'a str,
    /// Its name.
    pub secret: &'a str,
    /// With another text here the former result is of no use.
    pub inputs: String,
}

/// Gives what was made of a Secret before, or reads it and makes it anew. `make` may take milliseconds of CPU.
pub async fn made<T: Clone + Send + 'static>(
    context: &Context,
    former: Option<CachedSecret<T>>,
    wanted: SecretRequest<'_>,
    make: impl FnOnce(&Secret) -> Result<T, String> + Send + 'static,
) -> CachedSecret<T> {
    let place = (wanted.namespace.to_owned(), wanted.secret.to_owned());
    let read = former.as_ref().and_then(|made| made.version.as_deref());
    let is_current = context.index.secrets.is_current(place, read);
    let before = match former {
        Some(made) if is_current && made.answered && made.inputs == wanted.inputs => return made,
        Some(made) => made.found.value().cloned(),
        None => None,
    };
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), wanted.namespace);
    let answer = lookup::get(&secrets, wanted.secret).await;
    let answered = answer.is_ok();
    let (version, found) = match answer {
        Ok(Some(secret)) => {
            let version = secret.resource_version();
            let made = tokio::task::spawn_blocking(move || make(&secret)).await;
            let found = match made.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(value) => SecretValue::Good(value),
                Err(fault) => {
                    let text = format!("the Secret {} {fault}", wanted.secret);
                    SecretValue::Unreadable(text, before)
                }
            };
            (version, found)
        }
        Ok(None) => {
            let text = format!("there is no Secret {} in this namespace", wanted.secret);
            (None, SecretValue::Gone(text))
        }
        Err(error) => {
            let text = format!("the Secret {} cannot be read: {error}", wanted.secret);
            (None, SecretValue::Unreadable(text, before))
        }
    };
    CachedSecret {
        inputs: wanted.inputs,
        version,
        answered,
        found,
    }
}

/// The text under a key of a Secret, without the ends of lines that editors and shells leave around it.
///
/// # Errors
/// What is wrong with it, for people; the text itself is not quoted.
pub fn text(secret: &Secret, key: &str) -> Result<Option<String>, String> {
    let data = secret.data.as_ref();
    let Some(bytes) = data.and_then(|data| data.get(key)) else {
        return Ok(None);
    };
    if bytes.0.len() > TEXT_BYTES_MAX {
        return Err(format!("has a `{key}` of more than {TEXT_BYTES_MAX} bytes"));
    }
    let text = std::str::from_utf8(&bytes.0)
        .map_err(|_| format!("has a `{key}` that is no text in UTF-8"))?;
    let text = text.trim_matches(['\r', '\n', '\u{feff}']);
    match text {
        "" => Err(format!("has an empty `{key}`")),
        text if text.contains(char::is_control) => {
            Err(format!("has a `{key}` of more than one line"))
        }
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
            let read = text(&of(bytes.as_bytes()), "password");
            assert_eq!(read, Ok(Some(found.to_owned())));
        }
        assert_eq!(text(&of(b"x"), "username"), Ok(None));
        for bad in ["\n", "a\nb", &"a".repeat(TEXT_BYTES_MAX + 1)] {
            assert!(text(&of(bad.as_bytes()), "password").is_err(), "{bad}");
        }
        let fault = text(&of(b"hunter\xff"), "password").unwrap_err();
        assert!(!fault.contains("hunter"), "{fault}");
    }
}
