//! Verifies passwords on blocking threads with limited concurrency, since each check takes
//! milliseconds of CPU.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use parking_lot::Mutex;
use policy::{ExpiringLruCache, FailedLoginTracker};
use resource::Account;
use sasl::{ScramVerifier, Secret};
use tokio::sync::Semaphore;
use tokio::task::JoinError;

/// Maximum password verifiers (salted hashes) per account. An account has two during password
/// rotation.
const PASSWORD_HASHES_PER_ACCOUNT_MAX: usize = 2;
/// How long a correct password is cached. A check costs about three times the CPU of the rest of a
/// TLS session, and many applications log in for each message.
const PASSWORD_CACHE_TTL: Duration = Duration::from_secs(300);
/// Maximum cached passwords, about 50 bytes each.
const CACHE_ENTRIES_MAX: usize = 20_000;

/// Login state shared by all sessions of a node.
pub(crate) struct PasswordChecker {
    /// Limits concurrent password checks to half the number of CPUs, so that password guessing
    /// cannot stall mail.
    permits: Arc<Semaphore>,
    /// Separate concurrency limit for accounts whose password hashes are slow to check, so that
    /// they delay only each other.
    expensive_permits: Arc<Semaphore>,
    /// Cache of correct passwords, keyed by the HMAC of verifier and password. Entries for a
    /// removed verifier never match.
    verified: Mutex<ExpiringLruCache<[u8; 32], ()>>,
    /// Random per-process HMAC key.
    key: hmac::Key,
    pub failed: Mutex<FailedLoginTracker>,
}

impl PasswordChecker {
    pub fn new() -> PasswordChecker {
        let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let key: [u8; 32] = rand::random();
        PasswordChecker {
            permits: Arc::new(Semaphore::new((cpus / 2).max(1))),
            expensive_permits: Arc::new(Semaphore::new(1)),
            verified: Mutex::new(ExpiringLruCache::new(PASSWORD_CACHE_TTL, CACHE_ENTRIES_MAX)),
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            failed: Mutex::default(),
        }
    }

    /// Returns the account's verifier that matches `password`, if any. A wrong password takes the
    /// same time whether or not the account exists.
    ///
    /// # Errors
    /// Fails if the task that checks the password fails, which is a bug.
    pub async fn check_password(
        &self,
        account: Option<&Account>,
        password: Secret,
    ) -> Result<Option<ScramVerifier>, JoinError> {
        let own = account.map_or(&[][..], |account| account.verifiers.as_slice());
        let tags: Vec<[u8; 32]> = own
            .iter()
            .map(|one| self.cache_key(one, &password))
            .collect();
        let is_right = |tag: &[u8; 32]| self.verified.lock().get(*tag, Instant::now()).is_some();
        if let Some(found) = tags.iter().position(is_right) {
            return Ok(Some(own[found].clone()));
        }
        let mut verifiers = own.to_vec();
        verifiers.resize_with(PASSWORD_HASHES_PER_ACCOUNT_MAX.max(own.len()), || {
            ScramVerifier::decoy_for_unknown_user("", &[0; 32])
        });
        let place = self.semaphore_for(own).clone().acquire_owned().await;
        let check = tokio::task::spawn_blocking(move || {
            let _place = place;
            let mut verifiers = verifiers.iter();
            verifiers.position(|one| one.matches_password(password.expose()))
        });
        let found = check.await.inspect_err(|error| {
            tracing::error!(
                %error,
                "password check failed with an internal error; returning a temporary failure \
                 to the client",
            );
        });
        let Some(found) = found?.filter(|found| *found < own.len()) else {
            return Ok(None);
        };
        self.verified
            .lock()
            .get_or_default(tags[found], Instant::now());
        Ok(Some(own[found].clone()))
    }

    fn semaphore_for(&self, verifiers: &[ScramVerifier]) -> &Arc<Semaphore> {
        if verifiers
            .iter()
            .any(ScramVerifier::exceeds_default_iterations)
        {
            &self.expensive_permits
        } else {
            &self.permits
        }
    }

    fn cache_key(&self, verifier: &ScramVerifier, password: &Secret) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.key);
        // No separator is needed between the two inputs, because the text of a verifier has a
        // well-defined end.
        context.update(verifier.to_string().as_bytes());
        context.update(password.expose().as_bytes());
        let mut tag = [0; 32];
        tag.copy_from_slice(context.sign().as_ref());
        tag
    }
}

/// Returns an account's SCRAM verifiers, or a decoy if it does not exist. Like a real verifier, the
/// decoy is stable across edges and restarts: it derives from the cluster id, which clients do not
/// know.
pub(crate) fn scram_verifiers_or_decoy(
    account: Option<&Account>,
    username: &str,
    cluster_id: &[u8],
) -> Vec<ScramVerifier> {
    let mut key = [0; 32];
    for (byte, own) in key.iter_mut().zip(cluster_id.iter().cycle()) {
        *byte = *own;
    }
    let decoy = ScramVerifier::decoy_for_unknown_user(&username.to_lowercase(), &key);
    account.map_or(vec![decoy], |account| account.verifiers.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expensive_verifiers_use_separate_permits() {
        let logins = PasswordChecker::new();
        let usual = ScramVerifier::decoy_for_unknown_user("ann", &[0; 32]);
        let text = usual.to_string().replacen("10000:", "1000000:", 1);
        let expensive = logins.semaphore_for(&[usual.clone(), text.parse().unwrap()]);
        let _all = expensive.try_acquire_many(expensive.available_permits() as u32);
        assert_eq!(expensive.available_permits(), 0);
        assert!(logins.semaphore_for(&[usual]).try_acquire().is_ok());
    }
}
