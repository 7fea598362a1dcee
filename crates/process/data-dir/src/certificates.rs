//! The node certificates of `postroad up`. They are created at the first start and renewed long
//! before they expire, both at startup and while running.
//!
//! The CA key is stored next to them, so renewal need not be atomic. A missing directory or a
//! mismatched key and certificate is detected at the next check and reissued.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rpc::{NodeTls, Role, pki};
use terminal::Failure;

use crate::{Installation, io_failure, pki_dir};

/// A certificate with less remaining validity than this is renewed. Certificates last 365 days, so
/// renewal is exercised every two months, and a failure leaves most of a year to fix it.
const REMAINING_VALIDITY_MIN: Duration = Duration::from_secs(300 * 24 * 60 * 60);
/// Interval between certificate renewal checks while `postroad up` runs. Short compared with
/// `REMAINING_VALIDITY_MIN`, and failures are logged once a day.
pub const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// How often the wall clock is checked for a jump, which can invalidate every certificate.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A wall clock change larger than this counts as a jump and triggers a certificate check.
/// Certificates are backdated by far more.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(60);

/// The node or client that a certificate is issued to.
struct CertificateHolder {
    role: Role,
    /// The name in the certificate.
    name: String,
    /// The holder's directory under `pki`.
    dir: String,
}

impl CertificateHolder {
    /// The edge always gets read access, because the same process holds all the mail anyway.
    fn grant(&self) -> pki::Grant {
        match self.role {
            Role::Edge => pki::Grant::EDGE_WITH_READ_ACCESS,
            role => role.into(),
        }
    }
}

fn certificate_holders(installation: &Installation) -> Vec<CertificateHolder> {
    let mut all: Vec<CertificateHolder> = [Role::Edge, Role::Delivery, Role::Admin]
        .map(|role| CertificateHolder {
            role,
            name: "up".to_owned(),
            dir: role.to_string(),
        })
        .into();
    all.extend(installation.nodes.iter().map(|node| CertificateHolder {
        role: Role::Queue,
        name: node.node.to_string(),
        dir: format!("queue-{}", node.node),
    }));
    all
}

/// Creates the CA and all certificates in a temporary directory and renames it, so that a crash
/// leaves all or nothing.
pub fn create_all(data: &Path, installation: &Installation) -> Result<(), Failure> {
    let (new, target) = (data.join("pki.new"), data.join("pki"));
    for leftover in [&new, &target] {
        if leftover.exists() {
            fs::remove_dir_all(leftover).map_err(|e| io_failure("remove", leftover, e))?;
        }
    }
    let ca = new.join("ca");
    pki::init_ca(&installation.cluster_id, &ca).map_err(Failure::failed)?;
    for holder in certificate_holders(installation) {
        pki::issue_node_certificate(&ca, holder.grant(), &holder.name, &new.join(&holder.dir))
            .map_err(Failure::failed)?;
    }
    fs::rename(&new, &target).map_err(|e| io_failure("create", &target, e))
}

/// Renews the certificates periodically. Otherwise, reconnections would fail after a year of
/// uptime. Nodes reload their files automatically.
pub async fn renew_periodically(data: PathBuf, installation: Installation, every: Duration) {
    loop {
        sleep_unless_clock_jumps(every, SystemTime::now).await;
        let (data, installation) = (data.clone(), installation.clone());
        let check = move || renew_if_needed(&data, &installation, SystemTime::now());
        let outcome = match tokio::task::spawn_blocking(check).await {
            Ok(outcome) => outcome,
            Err(error) => Err(Failure::failed(error)),
        };
        if let Err(failure) = outcome {
            tracing::error!(
                %failure,
                "failed to replace an unusable node certificate; new connections to the queue \
                 will be rejected"
            );
        }
    }
}

async fn sleep_unless_clock_jumps(time: Duration, wall: impl Fn() -> SystemTime) {
    let (start, wall_at_start) = (tokio::time::Instant::now(), wall());
    while start.elapsed() < time {
        tokio::time::sleep(time.min(CLOCK_CHECK_INTERVAL)).await;
        let step = wall().duration_since(wall_at_start + start.elapsed());
        if step.unwrap_or_else(|back| back.duration()) > CLOCK_STEP_MAX {
            return;
        }
    }
}

/// Reissues certificates that are unusable or expire soon.
///
/// # Errors
/// A certificate is unusable and could not be replaced.
pub fn renew_if_needed(
    data: &Path,
    installation: &Installation,
    now: SystemTime,
) -> Result<(), Failure> {
    for holder in certificate_holders(installation) {
        let dir = pki_dir(data, &holder.dir);
        match certificate_state(&dir, now) {
            CertificateState::Good => {}
            // The old certificate is valid for months, so a failure must not prevent startup.
            CertificateState::Outdated => {
                if let Err(failure) = reissue_certificate(data, &holder, &dir) {
                    tracing::warn!(%failure, dir = %dir.display(), "failed to renew a node certificate; will retry");
                }
            }
            CertificateState::Unusable(reason) => {
                tracing::warn!(
                    why = reason,
                    "a node certificate is unusable; issuing a new one"
                );
                reissue_certificate(data, &holder, &dir)?;
            }
        }
    }
    Ok(())
}

/// The state of a holder's certificate files.
enum CertificateState {
    Good,
    /// Usable, but it expires soon or lacks a right that this version grants.
    Outdated,
    Unusable(String),
}

fn certificate_state(dir: &Path, now: SystemTime) -> CertificateState {
    // Loading reads all three files and checks that they match and are currently valid.
    let identity = match NodeTls::load(dir) {
        Ok(tls) => tls.identity(),
        Err(error) => return CertificateState::Unusable(error.to_string()),
    };
    if identity.role == Role::Edge && !identity.read_access {
        return CertificateState::Outdated;
    }
    // Use the expiry date rather than the file's age, because a copied directory looks new.
    let end = fs::read(dir.join(pki::NODE_CERTIFICATE_FILE))
        .ok()
        .and_then(|pem| pki::certificate_expiry_unix_secs(&pem))
        .and_then(|seconds| u64::try_from(seconds).ok())
        .map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
    match end {
        Some(end) if end > now + REMAINING_VALIDITY_MIN => CertificateState::Good,
        _ => CertificateState::Outdated,
    }
}

/// Issues a certificate in a temporary directory and moves its files into place one by one. A crash
/// in between leaves a mismatched key and certificate, which the next check repairs. Running nodes
/// keep the old pair until both files are replaced.
fn reissue_certificate(data: &Path, holder: &CertificateHolder, dir: &Path) -> Result<(), Failure> {
    let new = dir.with_extension("new");
    if new.exists() {
        fs::remove_dir_all(&new).map_err(|e| io_failure("remove", &new, e))?;
    }
    let (role, name) = (holder.role, &holder.name);
    pki::issue_node_certificate(&data.join("pki/ca"), holder.grant(), name, &new)
        .map_err(Failure::failed)?;
    fs::create_dir_all(dir).map_err(|e| io_failure("create", dir, e))?;
    for file in [
        pki::CA_CERTIFICATE_FILE,
        pki::NODE_KEY_FILE,
        pki::NODE_CERTIFICATE_FILE,
    ] {
        let target = dir.join(file);
        fs::rename(new.join(file), &target).map_err(|e| io_failure("replace", &target, e))?;
    }
    fs::remove_dir(&new).map_err(|e| io_failure("remove", &new, e))?;
    tracing::info!(%role, name, "issued a new certificate");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    /// Returns a data directory after its first start, and the edge's certificate directory.
    fn fresh_data_dir() -> (tempfile::TempDir, PathBuf) {
        let data = tempfile::tempdir().unwrap();
        drop(open(data.path(), None).unwrap());
        let edge = pki_dir(data.path(), "edge");
        (data, edge)
    }

    fn read_certificate(dir: &Path) -> Vec<u8> {
        fs::read(dir.join(pki::NODE_CERTIFICATE_FILE)).unwrap()
    }

    /// Installs and returns an edge certificate that expires in ten days.
    fn install_expiring_certificate(data: &Path, dir: &Path) -> Vec<u8> {
        let of_ca = |file: &str| fs::read_to_string(data.join("pki/ca").join(file)).unwrap();
        let ca = pki::CertificateAndKey {
            certificate: of_ca(pki::CA_CERTIFICATE_FILE),
            key: of_ca(pki::CA_KEY_FILE),
        };
        let old = pki::generate_leaf_certificate(
            &ca,
            pki::Grant::EDGE_WITH_READ_ACCESS,
            "up",
            SystemTime::now(),
            DAY * 10,
        )
        .unwrap();
        fs::write(dir.join(pki::NODE_CERTIFICATE_FILE), &old.certificate).unwrap();
        fs::write(dir.join(pki::NODE_KEY_FILE), &old.key).unwrap();
        NodeTls::load(dir).unwrap();
        read_certificate(dir)
    }

    #[test]
    fn startup_repairs_certificates_after_crash() {
        let moved_away = |dir: &Path| fs::rename(dir, dir.with_extension("new")).unwrap();
        let without_certificate =
            |dir: &Path| fs::remove_file(dir.join(pki::NODE_CERTIFICATE_FILE)).unwrap();
        let key_of_another = |dir: &Path| {
            let other = dir.with_file_name("delivery").join(pki::NODE_KEY_FILE);
            fs::copy(other, dir.join(pki::NODE_KEY_FILE)).unwrap();
        };
        let corruptions: [&dyn Fn(&Path); 3] = [&moved_away, &without_certificate, &key_of_another];
        for (n, harm) in corruptions.into_iter().enumerate() {
            let (data, edge) = fresh_data_dir();
            harm(&edge);
            assert!(NodeTls::load(&edge).is_err(), "harm {n}");
            drop(open(data.path(), None).unwrap());
            assert!(NodeTls::load(&edge).is_ok(), "harm {n}");
            assert!(!edge.with_extension("new").exists(), "harm {n}");
        }
    }

    #[test]
    fn startup_renews_only_expiring_certificates() {
        let (data, edge) = fresh_data_dir();
        let first = read_certificate(&edge);
        drop(open(data.path(), None).unwrap());
        assert_eq!(read_certificate(&edge), first);

        let old = install_expiring_certificate(data.path(), &edge);
        drop(open(data.path(), None).unwrap());
        assert_ne!(read_certificate(&edge), old);
        NodeTls::load(&edge).unwrap();
    }

    #[test]
    fn startup_adds_read_access_to_an_older_edge_certificate() {
        let (data, edge) = fresh_data_dir();
        fs::remove_dir_all(&edge).unwrap();
        pki::issue_node_certificate(&data.path().join("pki/ca"), Role::Edge, "up", &edge).unwrap();
        drop(open(data.path(), None).unwrap());
        assert!(NodeTls::load(&edge).unwrap().identity().read_access);
    }

    #[test]
    fn valid_certificate_is_kept_without_ca_key() {
        let (data, edge) = fresh_data_dir();
        let old = install_expiring_certificate(data.path(), &edge);
        fs::remove_file(data.path().join("pki/ca").join(pki::CA_KEY_FILE)).unwrap();
        drop(open(data.path(), None).unwrap());
        assert_eq!(read_certificate(&edge), old);

        fs::remove_file(edge.join(pki::NODE_KEY_FILE)).unwrap();
        let error = open(data.path(), None).unwrap_err().to_string();
        assert!(error.contains(pki::CA_KEY_FILE), "{error}");
    }

    #[tokio::test]
    async fn backward_clock_jump_triggers_renewal_check() {
        let ahead = std::cell::Cell::new(DAY * 400);
        let wall = || SystemTime::now() + ahead.take();
        let wait = sleep_unless_clock_jumps(RENEWAL_CHECK_INTERVAL, wall);
        let ended = tokio::time::timeout(test_support::DEADLINE, wait).await;
        assert!(ended.is_ok());
    }

    #[tokio::test]
    async fn running_up_renews_certificates() {
        let (data, edge) = fresh_data_dir();
        let opened = open(data.path(), None).unwrap();
        let old = install_expiring_certificate(data.path(), &edge);
        let (dir, interval) = (data.path().to_owned(), Duration::from_millis(1));
        let following = tokio::spawn(renew_periodically(
            dir,
            opened.installation.clone(),
            interval,
        ));
        let is_renewed = || (read_certificate(&edge) != old).then_some(());
        test_support::eventually("the certificate is renewed", is_renewed).await;
        following.abort();
        NodeTls::load(&edge).unwrap();
    }
}
