//! SMTP server certificates. They are loaded from a directory, selected by SNI, and reloaded when
//! the files change. A reload affects only new handshakes.
//!
//! ```text
//! DIR/tls.crt, DIR/tls.key            the default, used if SNI is absent or matches nothing
//! DIR/NAME/tls.crt, DIR/NAME/tls.key  the layout of a mounted kubernetes.io/tls Secret
//! ```
//!
//! If DIR itself has no pair, the default is the one named `default`, or else the first by name. If
//! no directory is configured, [`Certificates::self_signed`] generates a certificate.
//!
//! # Diagnostics
//!
//! If a pair is unusable, the previous pair of that name stays in use. The same applies if a pair
//! is outside its validity period while the previous one is still valid. The reason is logged, and
//! `postroad_certificates_unusable` counts these names until their files are fixed.
//!
//! `postroad_certificates_flawed` counts certificates in use that clients may reject: expired, not
//! yet valid, or missing their issuer's certificate. Each logs a warning at startup and when the
//! problem arises.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::RwLock;
use rustls::SignatureScheme;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

use self::files::{CertificateFileMetadata, scan_directory};
use self::pair::{CertificatePair, CertificateProblem};
use crate::session_tickets::TicketSecret;

mod files;
mod pair;
mod self_signed;

/// Interval between checks of the certificate files for changes. Even with one extra check for a
/// half-written certificate/key pair, a change takes effect within five seconds.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum certificate/key pairs per directory: more than a listener's 16 Secrets, yet few enough
/// to poll every second.
pub const CERTIFICATE_PAIRS_MAX: usize = 256;
/// The name under which the certificate/key pair at the top level of the certificate directory is
/// listed. Other pairs are named after their subdirectory.
const TOP_LEVEL_NAME: &str = ".";

/// The certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The directory cannot be read.
    #[error(
        "failed to read {dir}: {source}; --tls must be a directory that contains tls.crt and tls.key, or one subdirectory with these files per certificate"
    )]
    Read {
        /// The certificate directory.
        dir: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The directory has no usable certificate/key pair.
    #[error("no usable TLS certificate in {dir}: {reason}")]
    None {
        /// The certificate directory.
        dir: PathBuf,
        /// Each pair's error and how to fix it.
        reason: String,
    },
    /// A self-signed certificate cannot be generated.
    #[error("failed to generate a self-signed certificate: {0}")]
    Make(String),
    /// A self-signed certificate cannot be saved.
    #[error("failed to save the self-signed certificate in {dir}: {source}")]
    Write {
        /// The target directory.
        dir: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

/// A directory of certificates, reloaded by [`Certificates::watch_files`].
#[derive(Debug)]
pub struct Certificates {
    /// The certificate directory. The path is empty if the certificate exists only in memory.
    dir: PathBuf,
    default: Option<String>,
    /// The certificate was generated because none was configured.
    is_self_signed: bool,
    /// RSA fallback for a self-signed certificate that has no stored one. RSA key generation is
    /// slow, so it happens when the first client needs it.
    generated_rsa: OnceLock<Option<Arc<CertifiedKey>>>,
    /// File metadata from the initial load, used to detect later changes.
    loaded: CertificateFileMetadata,
    current: RwLock<Arc<CertificateSet>>,
}

/// The certificates loaded by one scan of the directory.
#[derive(Debug, Default)]
struct CertificateSet {
    pairs: BTreeMap<String, Arc<CertificatePair>>,
    default: Option<Arc<CertificatePair>>,
    /// The pairs in lookup order: currently valid ones first, then the default before others.
    order: Vec<Arc<CertificatePair>>,
    /// Problems that may make clients reject a certificate, by pair name.
    flaws: BTreeMap<String, CertificateProblem>,
    /// Directories that failed with an I/O error. They are retried, since the error may clear
    /// without any file changing.
    unreadable_dirs: Vec<PathBuf>,
    /// Next time a loaded certificate becomes valid or expires, in Unix seconds. The set must be
    /// rebuilt then.
    next_change: Option<i64>,
}

/// Load errors by pair name.
type LoadErrorsByPairName = BTreeMap<String, String>;

impl Certificates {
    /// Loads the certificates in `dir`. `default` names the pair for clients that request no known
    /// name. Unusable pairs are only logged if at least one is usable.
    pub fn load(dir: &Path, default: Option<&str>) -> Result<Certificates, CertificateError> {
        let (certificates, faults) = Certificates::initial_load(dir, default)?;
        if !certificates.has_usable_certificate() {
            let mut reason = faults.values().cloned().collect::<Vec<_>>().join("; ");
            if reason.is_empty() {
                reason =
                    "no tls.crt and tls.key found in the directory or its subdirectories".into();
            }
            return Err(CertificateError::None {
                dir: dir.into(),
                reason,
            });
        }
        certificates.log_load_errors(&faults);
        Ok(certificates)
    }

    /// Loads the certificates in `dir`, and succeeds even if none is usable. TLS is then off until
    /// a usable one appears.
    pub fn load_or_wait(
        dir: &Path,
        default: Option<&str>,
    ) -> Result<Certificates, CertificateError> {
        let (certificates, faults) = Certificates::initial_load(dir, default)?;
        certificates.log_load_errors(&faults);
        if !certificates.has_usable_certificate() {
            tracing::error!(dir = %dir.display(), "no usable TLS certificate; TLS is disabled until one is available");
        }
        Ok(certificates)
    }

    /// Returns true if at least one certificate is usable.
    pub fn has_usable_certificate(&self) -> bool {
        self.current_set().default.is_some()
    }

    fn initial_load(
        dir: &Path,
        default: Option<&str>,
    ) -> Result<(Certificates, LoadErrorsByPairName), CertificateError> {
        let found = scan_directory(dir).map_err(|source| CertificateError::Read {
            dir: dir.into(),
            source,
        })?;
        let certificates = Certificates {
            dir: dir.into(),
            default: default.map(str::to_owned),
            is_self_signed: false,
            generated_rsa: OnceLock::new(),
            loaded: found,
            current: RwLock::default(),
        };
        let (set, faults) = certificates.read_certificate_set(
            &certificates.loaded,
            &CertificateSet::default(),
            unix_now(),
        );
        certificates.replace_current_set(set);
        Ok((certificates, faults))
    }

    /// Polls the files and reloads changes until `stop` is cancelled.
    pub async fn watch_files(self: Arc<Certificates>, stop: CancellationToken) {
        if self.dir.as_os_str().is_empty() {
            return;
        }
        let mut seen = Some(self.loaded.clone());
        // A pair is two files and may be half-written, so log an error only if it persists at the
        // next poll.
        let mut recheck = false;
        while stop
            .run_until_cancelled(tokio::time::sleep(FILE_POLL_INTERVAL))
            .await
            .is_some()
        {
            let certificates = self.clone();
            let before = seen.take();
            let poll_task = move || certificates.reload_if_changed(before, recheck, unix_now());
            let poll_task = tokio::task::spawn_blocking(poll_task);
            // The task panics only on a bug. The next poll starts afresh.
            (seen, recheck) = poll_task.await.unwrap_or((None, false));
        }
    }

    /// Checks the directory once and installs new usable certificates. Returns the file metadata
    /// for change detection, and whether the next poll must reload even if the files are unchanged.
    fn reload_if_changed(
        &self,
        before: Option<CertificateFileMetadata>,
        recheck: bool,
        now: i64,
    ) -> (Option<CertificateFileMetadata>, bool) {
        let found = match scan_directory(&self.dir) {
            Ok(found) => found,
            Err(error) => {
                if before.is_some() {
                    tracing::error!(dir = %self.dir.display(), %error, "failed to read the TLS certificate directory; keeping the previously loaded certificates");
                }
                return (None, false);
            }
        };
        let previous_set = self.current_set();
        let same = before.as_ref() == Some(&found);
        let readable = |dir: &PathBuf| {
            CertificatePair::read(dir).map_or_else(|fault| !fault.is_io_error(), |_| true)
        };
        let again = recheck || previous_set.unreadable_dirs.iter().any(readable);
        if same && !again && previous_set.next_change.is_none_or(|until| now <= until) {
            return (Some(found), false);
        }
        let (set, faults) = self.read_certificate_set(&found, &previous_set, now);
        self.replace_current_set(set);
        let recheck = !same && !faults.is_empty();
        if !recheck {
            self.log_load_errors(&faults);
        }
        (Some(found), recheck)
    }

    /// Reads all pairs. Keeps the pair from `previous_set` if its replacement is unusable, or is
    /// outside its validity period while the old one is valid.
    fn read_certificate_set(
        &self,
        found: &CertificateFileMetadata,
        previous_set: &CertificateSet,
        now: i64,
    ) -> (CertificateSet, LoadErrorsByPairName) {
        let mut set = CertificateSet::default();
        let mut faults = LoadErrorsByPairName::new();
        let mut times = Vec::new();
        for name in found.pair_names() {
            let dir = match name {
                TOP_LEVEL_NAME => self.dir.clone(),
                name => self.dir.join(name),
            };
            let previous = previous_set.pairs.get(name);
            let read = CertificatePair::read(&dir).map_err(|fault| {
                set.unreadable_dirs
                    .extend(fault.is_io_error().then(|| dir.clone()));
                fault.to_string()
            });
            let read = read.and_then(|pair| {
                times.extend([pair.not_before, pair.not_after]);
                let better = previous.filter(|previous| previous.is_valid(now));
                match pair.find_problem(now) {
                    Some(
                        flaw
                        @ (CertificateProblem::Expired(_) | CertificateProblem::NotYetValid(_)),
                    ) if better.is_some() => Err(format!(
                        "{}: {flaw}",
                        dir.join(files::CERTIFICATE_FILE).display()
                    )),
                    _ => Ok(Arc::new(pair)),
                }
            });
            let pair = match read {
                Ok(pair) => Some(pair),
                Err(fault) => {
                    faults.insert(name.into(), fault);
                    previous.cloned()
                }
            };
            if let Some(pair) = pair {
                set.pairs.insert(name.into(), pair);
            }
        }
        if let Some(count) = found.count_if_over_limit() {
            let fault = format!(
                "{} contains {count} certificates; only the first {CERTIFICATE_PAIRS_MAX} are used",
                self.dir.display()
            );
            faults.insert("(number)".into(), fault);
        }
        if set.pairs.is_empty() && !previous_set.pairs.is_empty() {
            // Keep the old certificates if all were removed. Turning TLS off would make mail
            // servers send in plaintext.
            faults.insert(
                TOP_LEVEL_NAME.into(),
                format!("no certificates found in {}", self.dir.display()),
            );
            set.pairs = previous_set.pairs.clone();
        }
        set.rebuild_index(
            self.default.as_deref().unwrap_or(TOP_LEVEL_NAME),
            times,
            now,
        );
        if let Some(name) = &self.default
            && !set.pairs.contains_key(name)
        {
            let fault = format!("certificate {name}, specified by --tls-default, was not found");
            faults.entry(name.clone()).or_insert(fault);
        }
        (set, faults)
    }

    fn log_load_errors(&self, faults: &LoadErrorsByPairName) {
        for (name, fault) in faults {
            tracing::error!(dir = %self.dir.display(), name, fault, "failed to load a TLS certificate; keeping its previous version, if any");
        }
        metrics::gauge!("postroad_certificates_unusable").set(faults.len() as f64);
    }

    fn replace_current_set(&self, set: CertificateSet) {
        let previous_set = self.current_set();
        for name in previous_set
            .pairs
            .keys()
            .filter(|name| !set.pairs.contains_key(*name))
        {
            // A gauge cannot be removed, so use zero to mean "not in use".
            expiry_gauge(name).set(0.0);
        }
        for (name, pair) in &set.pairs {
            expiry_gauge(name).set(pair.not_after as f64);
            if previous_set
                .pairs
                .get(name)
                .is_none_or(|old| !old.has_same_chain(pair))
            {
                tracing::info!(dir = %self.dir.display(), name, names = ?pair.names, not_after = pair.not_after, "loaded TLS certificate");
            }
        }
        for (name, flaw) in &set.flaws {
            let known = previous_set.flaws.get(name).map(std::mem::discriminant);
            if known != Some(std::mem::discriminant(flaw)) {
                tracing::warn!(dir = %self.dir.display(), name, reason = %flaw, "a TLS \
                 certificate in use is expired, not yet valid or has an incomplete chain, so SMTP \
                 clients may reject it");
            }
        }
        metrics::gauge!("postroad_certificates_flawed").set(set.flaws.len() as f64);
        *self.current.write() = Arc::new(set);
    }

    /// Selects the certificate for a client's SNI `name` and supported signature schemes.
    fn select_certified_key(
        &self,
        name: Option<&str>,
        schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        let set = self.current_set();
        let pair = set.select_by_server_name(name)?;
        if pair.key.key.choose_scheme(schemes).is_some() {
            return Some(pair.key.clone());
        }
        let alternative = if pair.alternative.is_none() && self.is_self_signed {
            self.generated_rsa
                .get_or_init(|| self_signed::generate_rsa(&pair.names))
        } else {
            &pair.alternative
        };
        Some(alternative.as_ref().unwrap_or(&pair.key).clone())
    }

    /// Returns the secret for the session tickets of a client with SNI `name`. A certificate
    /// outside its validity period has none, so that clients see it in a full handshake.
    pub(crate) fn ticket_secret(&self, name: Option<&str>) -> Option<TicketSecret> {
        let set = self.current_set();
        let pair = set.select_by_server_name(name)?;
        pair.is_valid(unix_now()).then(|| pair.tickets.clone())
    }

    fn current_set(&self) -> Arc<CertificateSet> {
        self.current.read().clone()
    }
}

fn expiry_gauge(name: &str) -> metrics::Gauge {
    metrics::gauge!("postroad_certificate_expiry_timestamp_seconds", "certificate" => name.to_owned())
}

/// Returns Unix seconds in the signed type of certificate validity times.
fn unix_now() -> i64 {
    util::clock::unix_seconds().cast_signed()
}

impl CertificateSet {
    /// Computes the lookup order, default certificate, certificate problems and next reload time.
    /// `times` holds the validity bounds of the certificates that were read, in Unix seconds.
    fn rebuild_index(&mut self, default: &str, mut times: Vec<i64>, now: i64) {
        let rank = |pair: &Arc<CertificatePair>| !pair.is_valid(now);
        self.order = self.pairs.values().cloned().collect();
        self.order.sort_by_key(rank);
        let wanted = self
            .pairs
            .get(default)
            .or_else(|| self.pairs.get(TOP_LEVEL_NAME));
        self.default = wanted.or_else(|| self.order.first()).cloned();
        if let Some(default) = &self.default {
            self.order
                .sort_by_key(|pair| (rank(pair), !Arc::ptr_eq(pair, default)));
        }
        let pairs = self.pairs.iter();
        self.flaws = pairs
            .filter_map(|(name, pair)| Some((name.clone(), pair.find_problem(now)?)))
            .collect();
        times.extend(
            self.pairs
                .values()
                .flat_map(|pair| [pair.not_before, pair.not_after]),
        );
        self.next_change = times.into_iter().filter(|time| *time >= now).min();
    }

    /// Selects the pair for a name: exact match, then wildcard (RFC 6125 section 6.4.3), then the
    /// default.
    fn select_by_server_name(&self, name: Option<&str>) -> Option<&Arc<CertificatePair>> {
        let wanted = name.map(str::to_ascii_lowercase);
        let find_by_name = |name: &str| self.order.iter().find(|pair| pair.has_dns_name(name));
        let found = wanted.and_then(|name| {
            let wild = || find_by_name(&format!("*.{}", name.split_once('.')?.1));
            find_by_name(&name).or_else(wild)
        });
        found.or(self.default.as_ref())
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // rustls has removed the schemes that none of the client's cipher suites can use.
        self.select_certified_key(hello.server_name(), hello.signature_schemes())
    }
}

#[cfg(test)]
mod tests;
