//! Verifies passwords on blocking threads with limited concurrency, since each check takes
//! milliseconds of CPU.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use parking_lot::Mutex;
use policy::{ExpiringLruCache, FailedLoginTracker};
use resource::Account;
use sasl::{ScramVerifier, Secret};

use crate::shares::{Owner, TurnLimits, Turns};

/// Maximum password verifiers (salted hashes) per account. An account has two during password
/// rotation.
const PASSWORD_HASHES_PER_ACCOUNT_MAX: usize = 2;
/// How long a correct password is cached. A check costs about three times the CPU of the rest of a
/// TLS session, and many applications log in for each message.
const PASSWORD_CACHE_TTL: Duration = Duration::from_secs(300);
/// Maximum cached passwords, about 50 bytes each.
const CACHE_ENTRIES_MAX: usize = 20_000;
/// Maximum checks that wait for one username from one source. They take about a second in all.
const WAITING_CHECKS_MAX: usize = 256;

/// A password was not checked, and the client should try again.
#[derive(Debug)]
pub(crate) struct CheckUnavailable;

/// Login state shared by all sessions of a node.
pub(crate) struct PasswordChecker {
    /// Limits concurrent password checks to half the number of CPUs, so that password guessing
    /// cannot stall mail. Sources take turns, and so do the usernames of a source.
    permits: Turns,
    /// Separate concurrency limit for accounts whose password hashes are slow to check, so that
    /// they delay only each other.
    expensive_permits: Turns,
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
        let turns = |places| {
            Turns::new(TurnLimits {
                node: places,
                tenant: places,
                account: places,
                waiters: WAITING_CHECKS_MAX,
            })
        };
        PasswordChecker {
            permits: turns((cpus / 2).max(1)),
            expensive_permits: turns(1),
            verified: Mutex::new(ExpiringLruCache::new(PASSWORD_CACHE_TTL, CACHE_ENTRIES_MAX)),
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
            failed: Mutex::default(),
        }
    }

    /// Returns the account's verifier that matches `password`, if any. A wrong password takes the
    /// same time whether or not the account exists.
    ///
    /// # Errors
    /// Fails if too many checks for `username` from `source` are waiting.
    pub async fn check_password(
        &self,
        source: Option<IpAddr>,
        username: &str,
        account: Option<&Account>,
        password: Secret,
    ) -> Result<Option<ScramVerifier>, CheckUnavailable> {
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
        // Not the account's tenant, whose turns anybody could then use up by guessing.
        let owner = Owner::new(Owner::stranger(source).account, username.to_lowercase());
        let place = self.turns_for(own).take(&owner, 1).await;
        let place = place.ok_or(CheckUnavailable)?;
        // Another session of the same application may have had its turn meanwhile.
        if let Some(found) = tags.iter().position(is_right) {
            return Ok(Some(own[found].clone()));
        }
        let check = tokio::task::spawn_blocking(move || {
            let _place = place;
            let mut verifiers = verifiers.iter();
            verifiers.position(|one| one.matches_password(password.expose()))
        });
        let found = check.await.map_err(|error| {
            tracing::error!(
                %error,
                "password check failed with an internal error; returning a temporary failure \
                 to the client",
            );
            CheckUnavailable
        });
        let Some(found) = found?.filter(|found| *found < own.len()) else {
            return Ok(None);
        };
        self.verified
            .lock()
            .get_or_default(tags[found], Instant::now());
        Ok(Some(own[found].clone()))
    }

    fn turns_for(&self, verifiers: &[ScramVerifier]) -> &Turns {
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
    use futures::FutureExt;

    use super::*;

    #[test]
    fn expensive_verifiers_use_separate_permits() {
        let logins = PasswordChecker::new();
        let usual = ScramVerifier::decoy_for_unknown_user("ann", &[0; 32]);
        let text = usual.to_string().replacen("10000:", "1000000:", 1);
        let expensive = logins.turns_for(&[usual.clone(), text.parse().unwrap()]);
        let take = |turns: &Turns| turns.take(&Owner::default(), 1).now_or_never();
        let _only = take(expensive).unwrap();
        assert!(take(expensive).is_none());
        assert!(take(logins.turns_for(&[usual])).is_some());
    }
}
