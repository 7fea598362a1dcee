//! The Secrets of accounts and of smart hosts: what nodes get of them.
//!
//! Of an account's passwords only verifiers leave this program. What a smart host is logged in to with is sealed, as signing keys are.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Secret;
use prost::Message;
use resource::encode::AccountSecret;
use resource::seal::{CertificateBody, SealContext, Sealed, SealingKey, SecretBody};
use resource::{Cluster, DeliveryPool, RelayDomain, SmartHostAuth, SubmissionAccount};
use sasl::{SALT_BYTES, Verifier};

use super::compile::{self, AcceptedDomains, Labels};
use super::secrets::{CachedSecret, SecretCache, SecretRequest, SecretValue, made, text};
use crate::context::Context;
use crate::index::smart_host_logins;

/// Secrets that are read at once. The API server gives each client a fair share and lets the rest wait.
pub const MAX_CONCURRENT_READS: usize = 16;
/// Characters of an account's user name: `status.username` holds no more.
const USERNAME_CHARACTERS_MAX: usize = 254;
/// Bytes of a smart host's credentials, leaving room for the seal. The queue would refuse a larger
/// document, and the changes of all other tenants with it.
const CREDENTIAL_BYTES_MAX: usize = resource::document::BODY_BYTES_MAX - 1024;
/// Keys in the Secret of an account, and of a smart host.
const PASSWORD: &str = "password";
const PREVIOUS_PASSWORD: &str = "previousPassword";
const USERNAME: &str = "username";
/// For smart hosts that are logged in to with OAuth 2.0, in the place of a password or beside one.
const CLIENT_SECRET: &str = "client-secret";
/// For OAuth 2.0 too, with or without a client secret.
const REFRESH_TOKEN: &str = "refresh-token";

/// What the Secrets gave, by cluster.
#[derive(Default)]
pub struct Logins {
    accounts: SecretCache<AccountSecret>,
    credentials: SecretCache<Sealed>,
}

/// Namespace and name of a Secret.
pub type SecretName = (String, String);

/// Credentials by the Secrets that hold them.
pub type Credentials = BTreeMap<SecretName, SecretValue<Sealed>>;

/// For whom Secrets are read.
pub struct SecretReader<'a> {
    /// The cluster, as results are kept for it.
    pub cluster: &'a str,
    /// Its sealing key, which gives the salts of accounts too.
    pub sealing_key: Option<&'a SealingKey>,
    /// Its queue's.
    pub cluster_id: Option<&'a [u8; 16]>,
}

/// What is declared of a cluster and names Secrets.
pub struct SecretReferences<'a> {
    /// The cluster as claims see it.
    pub home: Cluster<'a>,
    /// Labels of the accounts' namespaces.
    pub labels: &'a Labels,
    /// Accounts that name the cluster.
    pub accounts: &'a [&'a SubmissionAccount],
    /// Domains that count.
    pub accepted: &'a AcceptedDomains<'a>,
    /// Delivery pools.
    pub pools: &'a [&'a DeliveryPool],
}

impl SecretReferences<'_> {
    /// The cluster takes accounts of its namespace. Who is refused does not have this program look into any Secret.
    pub fn admits(&self, account: &SubmissionAccount) -> bool {
        let namespace = account.metadata.namespace.as_deref();
        compile::admits(self.home, self.labels, namespace.unwrap_or_default())
    }
}

/// What the Secret of each account gives, in their order; `None`: the account names none, or the cluster does not admit it.
pub async fn read_account_secrets(
    context: &Context,
    reader: &SecretReader<'_>,
    references: &SecretReferences<'_>,
) -> Vec<Option<SecretValue<AccountSecret>>> {
    let &SecretReader {
        cluster,
        sealing_key,
        ..
    } = reader;
    let cache = context.cache::<Logins>();
    let results = &cache.accounts;
    let mut before = results.take(cluster);
    let reads = references.accounts.iter().map(|account| {
        let (namespace, name) = crate::namespace_and_name(*account).unwrap_or_default();
        let cache_key = format!("{namespace}/{name}");
        let former = before.remove(&cache_key);
        async move {
            let secret = account.spec.secret_name.as_deref();
            let secret = secret.filter(|_| references.admits(account))?;
            let Some(sealing_key) = sealing_key else {
                return Some(SecretRead::skipped(cache_key, former, NO_SALT));
            };
            let wanted = SecretRequest {
                namespace,
                secret,
                inputs: format!("{secret} {}", sealing_key.id()),
            };
            let salt = sealing_key.salt(namespace, name);
            let made = made(context, former, wanted, move |secret| {
                parse_account_secret(secret, salt)
            })
            .await;
            Some(SecretRead::new(cache_key, made))
        }
    });
    let reads: Vec<_> = reads.collect();
    let read: Vec<_> = stream::iter(reads)
        .buffered(MAX_CONCURRENT_READS)
        .collect()
        .await;
    let mut known = HashMap::new();
    let read = read.into_iter();
    let found = read.map(|read| Some(read?.remember(&mut known))).collect();
    results.store(cluster, known);
    found
}

/// What is said while there is nothing to make salts from.
const NO_SALT: &str = "the RelayCluster has no sealing key, and without it no password is taken over; see its condition ConfigSynced";
/// What is said while there is nothing to seal with.
const NO_SEAL: &str = "the RelayCluster has no sealing key or no queue, and without them no password reaches a node; see its condition ConfigSynced";

/// What came of one Secret.
struct SecretRead<T> {
    /// Who names it.
    cache_key: String,
    /// To be kept for the next time.
    made: Option<CachedSecret<T>>,
    found: SecretValue<T>,
}

impl<T: Clone> SecretRead<T> {
    fn new(cache_key: String, made: CachedSecret<T>) -> SecretRead<T> {
        let found = made.found.clone();
        let made = Some(made);
        SecretRead {
            cache_key,
            made,
            found,
        }
    }

    /// It was not read: what was made of it before stays.
    fn skipped(cache_key: String, made: Option<CachedSecret<T>>, reason: &str) -> SecretRead<T> {
        let former = made.as_ref().and_then(|made| made.found.value());
        let found = SecretValue::Unreadable(reason.into(), former.cloned());
        SecretRead {
            cache_key,
            made,
            found,
        }
    }

    fn remember(self, known: &mut HashMap<String, CachedSecret<T>>) -> SecretValue<T> {
        known.extend(self.made.map(|made| (self.cache_key, made)));
        self.found
    }
}

/// What an account's Secret says.
///
/// # Errors
/// What is wrong with it, for people.
fn parse_account_secret(secret: &Secret, salt: [u8; SALT_BYTES]) -> Result<AccountSecret, String> {
    let password = text(secret, PASSWORD)?.ok_or_else(|| format!("has no `{PASSWORD}`"))?;
    let username = text(secret, USERNAME)?;
    if username
        .as_ref()
        .is_some_and(|name| name.chars().count() > USERNAME_CHARACTERS_MAX)
    {
        return Err(format!(
            "has a `{USERNAME}` of more than {USERNAME_CHARACTERS_MAX} characters"
        ));
    }
    let previous = text(secret, PREVIOUS_PASSWORD)?;
    let previous = previous.filter(|previous| *previous != password);
    let passwords = [Some(password), previous];
    let verifiers = passwords.iter().flatten();
    Ok(AccountSecret {
        username,
        verifiers: verifiers
            .map(|password| Verifier::from_password(password, salt))
            .collect(),
    })
}

/// A smart host's login, and the namespace of what names it.
pub type NamedLogin<'a> = (&'a str, &'a SmartHostAuth);

/// The logins of a pool's smart hosts that need a Secret.
pub fn of_pool(pool: &DeliveryPool) -> impl Iterator<Item = NamedLogin<'_>> {
    let namespace = pool.metadata.namespace.as_deref().unwrap_or_default();
    let logins = smart_host_logins(pool).filter(|auth| !auth.uses_workload_identity());
    logins.map(move |auth| (namespace, auth))
}

/// The logins that a domain's smart hosts need.
pub fn of_domain(domain: &RelayDomain) -> impl Iterator<Item = NamedLogin<'_>> {
    let namespace = domain.metadata.namespace.as_deref().unwrap_or_default();
    let outbound = domain.spec.outbound.iter();
    let hosts = outbound.flat_map(|outbound| &outbound.smart_hosts);
    hosts.filter_map(move |host| Some((namespace, host.auth.as_ref()?)))
}

/// The credentials behind these logins, sealed for delivery nodes. Each Secret is read once, and all its credentials are sent:
/// one smart host may want its password and another one its client secret.
pub async fn credentials(
    context: &Context,
    reader: &SecretReader<'_>,
    references: &SecretReferences<'_>,
) -> Credentials {
    let &SecretReader {
        cluster,
        sealing_key,
        cluster_id,
    } = reader;
    let of_domains = references.accepted.values();
    let of_domains = of_domains.flat_map(|domain| of_domain(domain));
    let of_pools = references.pools.iter().flat_map(|pool| of_pool(pool));
    let named: BTreeSet<(&str, &str)> = of_domains
        .chain(of_pools)
        .map(|(namespace, auth)| (namespace, auth.secret()))
        .collect();
    let cache = context.cache::<Logins>();
    let results = &cache.credentials;
    let mut before = results.take(cluster);
    let reads = named.into_iter().map(|(namespace, secret)| {
        let cache_key = format!("{namespace}/{secret}");
        let former = before.remove(&cache_key);
        async move {
            let name = (namespace.to_owned(), secret.to_owned());
            let (Some(sealing_key), Some(cluster_id)) = (sealing_key, cluster_id) else {
                return (name, SecretRead::skipped(cache_key, former, NO_SEAL));
            };
            let wanted = SecretRequest {
                namespace,
                secret,
                inputs: format!("{} {cluster_id:?}", sealing_key.id()),
            };
            let (sealing_key, id, own) = (sealing_key.clone(), *cluster_id, name.clone());
            let seal = move |secret: &Secret| {
                let body = credential(secret)?;
                let bound = SealContext::credential(&id, &own.0, &own.1);
                Ok(sealing_key.seal(bound, &body.encode_to_vec()))
            };
            let made = made(context, former, wanted, seal).await;
            (name, SecretRead::new(cache_key, made))
        }
    });
    let reads: Vec<_> = reads.collect();
    let read: Vec<_> = stream::iter(reads)
        .buffered(MAX_CONCURRENT_READS)
        .collect()
        .await;
    let mut known = HashMap::new();
    let read = read.into_iter();
    let found = read.map(|(name, read)| (name, read.remember(&mut known)));
    let found = found.collect();
    results.store(cluster, known);
    found
}

/// What the Secret of a smart host says. A text that stands there alone is for every login, whatever its key.
///
/// # Errors
/// What is wrong with it, for people.
fn credential(secret: &Secret) -> Result<SecretBody, String> {
    let data = |key: &str| Some(&*secret.data.as_ref()?.get(key)?.0);
    let (certificate, key) = (CertificateBody::CERTIFICATE, CertificateBody::KEY);
    let certificate = CertificateBody::read(data(certificate), data(key))?;
    let refresh_token = text(secret, REFRESH_TOKEN)?;
    let (password, client_secret) = match (text(secret, PASSWORD)?, text(secret, CLIENT_SECRET)?) {
        (Some(password), client_secret) => (password, client_secret.unwrap_or_default()),
        (None, Some(client_secret)) => (client_secret, String::new()),
        (None, None) if certificate.is_some() || refresh_token.is_some() => Default::default(),
        (None, None) => {
            return Err(format!(
                "has no `{PASSWORD}`, nor a `{CLIENT_SECRET}` or `{REFRESH_TOKEN}` for OAuth, nor a \
                 certificate"
            ));
        }
    };
    let body = SecretBody {
        username: text(secret, USERNAME)?.unwrap_or_default(),
        password,
        client_secret,
        certificate,
        refresh_token: refresh_token.unwrap_or_default(),
    };
    if body.encoded_len() > CREDENTIAL_BYTES_MAX {
        return Err(format!(
            "holds more than {CREDENTIAL_BYTES_MAX} bytes of credentials; shorten its certificate chain"
        ));
    }
    Ok(body)
}

#[cfg(test)]
#[path = "logins_tests.rs"]
pub mod tests;
