//! Issues inter-node certificates without Kubernetes: one CA for the cluster, one certificate for
//! each node.
//!
//! `init_ca` writes `ca.crt` and `ca.key`; `issue_node_certificate` writes `ca.crt`, `tls.crt` and
//! `tls.key`, which is what [`crate::tls::NodeTls::load`] reads. Nothing is ever overwritten.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use keys::{FileError, KeyError};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use rustls_pki_types::CertificateDer;

use crate::identity::{Identity, IdentityError, READ_ACCESS_URI, Role, validate_identity_name};

/// File name of the CA bundle, the only certificates a node trusts.
pub const CA_CERTIFICATE_FILE: &str = "ca.crt";
/// File name of the CA's private key, which stays where `init_ca` wrote it.
pub const CA_KEY_FILE: &str = "ca.key";
/// File name of a node's certificate.
pub const NODE_CERTIFICATE_FILE: &str = "tls.crt";
/// File name of a node's private key.
pub const NODE_KEY_FILE: &str = "tls.key";
/// Prefix of the first line of `ca.crt` for an external CA, whose certificate names no cluster. The
/// cluster name follows. PEM parsers skip this line (RFC 7468 section 5.2).
pub const CLUSTER_NAME_COMMENT_PREFIX: &str = "# spiffe://";

/// Validity period of the CA certificate: ten years. The CA should last as long as the cluster,
/// because replacing it requires a migration.
const CA_VALIDITY: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
/// Validity period of a node certificate: one year. Short enough that rotation is exercised
/// regularly, long enough for a machine without the Kubernetes operator.
const NODE_CERT_VALIDITY: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Certificates are backdated by this much to allow for clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(60 * 60);

/// An error while creating a certificate.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file or folder could not be written or read.
    #[error("cannot {what} {path}: {source}")]
    File {
        /// The failed operation: write, read or create.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The output file already exists.
    #[error(
        "{0} already exists and will not be overwritten; choose a different --out, or move the file if it is no longer used"
    )]
    Exists(PathBuf),
    /// The name is not valid in an identity.
    #[error(transparent)]
    Name(#[from] IdentityError),
    /// A queue node's name is not a node ID.
    #[error(
        "invalid queue node name {name:?}: expected a node ID from 1 to {}",
        u32::MAX
    )]
    QueueName {
        /// The invalid name.
        name: String,
    },
    /// The CA's files are invalid.
    #[error("{path}: {problem}; to create a CA, run: postroad pki init --cluster NAME --out DIR")]
    BadCa {
        /// Path of the invalid CA certificate or key file.
        path: PathBuf,
        /// A description of the problem with the file.
        problem: String,
    },
    /// Certificate generation failed. No input should cause this.
    #[error("failed to generate the certificate: {0}")]
    Make(#[from] rcgen::Error),
}

/// Why a CA certificate yields no cluster name.
#[derive(Debug, thiserror::Error)]
pub enum ClusterNameError {
    /// The text holds no certificate.
    #[error(transparent)]
    Pem(#[from] KeyError),
    /// The certificate cannot be parsed.
    #[error("cannot be parsed as a certificate ({0})")]
    Unreadable(webpki::Error),
    /// The certificate has no cluster URI.
    #[error("does not contain a cluster name (missing URI spiffe://<cluster>)")]
    Missing,
}

/// What a certificate allows its holder: a role, and for an edge node perhaps
/// [`Identity::read_access`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    role: Role,
    read_access: bool,
}

impl Grant {
    /// An edge node that serves the HTTP API's reading routes.
    pub const EDGE_WITH_READ_ACCESS: Grant = Grant {
        role: Role::Edge,
        read_access: true,
    };
}

impl From<Role> for Grant {
    fn from(role: Role) -> Grant {
        Grant {
            role,
            read_access: false,
        }
    }
}

/// A certificate and its key, in PEM.
#[derive(Clone)]
pub struct CertificateAndKey {
    /// The certificate.
    pub certificate: String,
    /// The private key, PKCS#8.
    pub key: String,
}

/// Makes a CA for the cluster: `ca.crt` and `ca.key` (mode 0600) in `dir`.
pub fn init_ca(cluster: &str, dir: &Path) -> Result<(), PkiError> {
    let (cert_path, key_path) = (dir.join(CA_CERTIFICATE_FILE), dir.join(CA_KEY_FILE));
    validate_identity_name("cluster name", cluster)?;
    ensure_paths_do_not_exist(&[&cert_path, &key_path])?;
    let ca = generate_ca(cluster, SystemTime::now(), CA_VALIDITY)?;
    create_private_dir(dir)?;
    write_new_file(&key_path, &ca.key, 0o600)?;
    write_new_file(&cert_path, &ca.certificate, 0o600)
}

/// Generates a cluster CA in memory. [`init_ca`] also writes it to disk.
pub fn generate_ca(
    cluster: &str,
    now: SystemTime,
    validity: Duration,
) -> Result<CertificateAndKey, PkiError> {
    validate_identity_name("cluster name", cluster)?;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Postroad CA of {cluster}"));
    // Store the cluster name in the CA certificate as a URI, so that the user need not repeat it
    // when issuing node certificates.
    params.subject_alt_names = vec![SanType::URI(cluster_uri(cluster).try_into()?)];
    set_validity(&mut params, validity, now);
    let certificate = params.self_signed(&key)?.pem();
    let key = key.serialize_pem();
    Ok(CertificateAndKey { certificate, key })
}

/// Returns the expiry of the first certificate in the PEM data, in seconds since the Unix epoch, or
/// `None` if there is none.
pub fn certificate_expiry_unix_secs(pem: &[u8]) -> Option<i64> {
    let found = keys::parse_certificates(pem).ok()?;
    found.first().map(|first| first.not_after)
}

/// Returns the first 48 bits of the SHA-256 hash, which a metric value can hold exactly. Nodes use
/// it to acknowledge their CA bundle and leaf certificate.
pub fn sha256_first_48_bits(bytes: &[u8]) -> u64 {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref()[..6]
        .iter()
        .fold(0, |hash, byte| (hash << 8) | u64::from(*byte))
}

/// Makes a node's certificate with the CA in `ca_dir`: `ca.crt`, `tls.crt`, `tls.key` (mode 0600)
/// in `out`. `name` is the pool's or the node's name; for queue nodes the node id.
pub fn issue_node_certificate(
    ca_dir: &Path,
    grant: impl Into<Grant>,
    name: &str,
    out: &Path,
) -> Result<Identity, PkiError> {
    issue_with_validity(
        ca_dir,
        grant,
        name,
        out,
        SystemTime::now(),
        NODE_CERT_VALIDITY,
    )
}

/// Issues a node certificate with the CA in `ca_dir`, valid from `now` for `validity`, and writes
/// `ca.crt`, `tls.crt` and `tls.key` to `out`.
pub(crate) fn issue_with_validity(
    ca_dir: &Path,
    grant: impl Into<Grant>,
    name: &str,
    out: &Path,
    now: SystemTime,
    validity: Duration,
) -> Result<Identity, PkiError> {
    let (ca_path, ca_key_path) = (ca_dir.join(CA_CERTIFICATE_FILE), ca_dir.join(CA_KEY_FILE));
    let certificate = read_pem_file(&ca_path)?;
    cluster_name_from_ca(&certificate)
        .map_err(|error| invalid_ca_error(&ca_path, error.to_string()))?;
    let ca = CertificateAndKey {
        certificate,
        key: read_pem_file(&ca_key_path)?,
    };
    let (trust, cert_path, key_path) = (
        out.join(CA_CERTIFICATE_FILE),
        out.join(NODE_CERTIFICATE_FILE),
        out.join(NODE_KEY_FILE),
    );
    let (identity, node) = generate_leaf_with_identity(&ca, ca_dir, grant, name, now, validity)?;
    ensure_paths_do_not_exist(&[&cert_path, &key_path])?;
    // The output may be the CA's own directory. An identical `ca.crt` is not a conflict.
    let ca_file_matches = fs::read_to_string(&trust).is_ok_and(|found| found == ca.certificate);
    if !ca_file_matches {
        ensure_paths_do_not_exist(&[&trust])?;
    }
    create_private_dir(out)?;
    write_new_file(&key_path, &node.key, 0o600)?;
    write_new_file(&cert_path, &node.certificate, 0o600)?;
    if !ca_file_matches {
        write_new_file(&trust, &ca.certificate, 0o600)?;
    }
    Ok(identity)
}

/// Generates a node certificate in memory for the CA's cluster. [`issue_node_certificate`] also
/// writes it to disk.
pub fn generate_leaf_certificate(
    ca: &CertificateAndKey,
    grant: impl Into<Grant>,
    name: &str,
    now: SystemTime,
    validity: Duration,
) -> Result<CertificateAndKey, PkiError> {
    generate_leaf_with_identity(ca, Path::new(""), grant, name, now, validity).map(|(_, leaf)| leaf)
}

/// Generates a node certificate and key in memory, signed by `ca`, and returns them with the node's
/// identity. `ca_dir` is used only to name files in errors.
fn generate_leaf_with_identity(
    ca: &CertificateAndKey,
    ca_dir: &Path,
    grant: impl Into<Grant>,
    name: &str,
    now: SystemTime,
    validity: Duration,
) -> Result<(Identity, CertificateAndKey), PkiError> {
    let (ca_path, ca_key_path) = (ca_dir.join(CA_CERTIFICATE_FILE), ca_dir.join(CA_KEY_FILE));
    let cluster = cluster_name_from_ca(&ca.certificate)
        .map_err(|error| invalid_ca_error(&ca_path, error.to_string()))?;
    let Grant { role, read_access } = grant.into();
    let identity = Identity {
        read_access,
        ..Identity::new(&cluster, role, name)?
    };
    if role == Role::Queue && !name.parse::<u32>().is_ok_and(|node| node > 0) {
        return Err(PkiError::QueueName {
            name: name.to_owned(),
        });
    }
    let ca_key = keys::parse_private_key(ca.key.as_bytes())
        .map_err(|fault| invalid_ca_error(&ca_key_path, fault.to_string()))?;
    // Never expose the library's error text about a private key.
    let ca_key = KeyPair::from_pem(&ca_key.to_pem())
        .map_err(|_| invalid_ca_error(&ca_key_path, KeyError::Inconsistent.to_string()))?;
    let issuer = first_certificate(&ca.certificate)
        .map_err(|fault| invalid_ca_error(&ca_path, fault.to_string()))?;
    let issuer = Issuer::from_ca_cert_der(&issuer, ca_key).map_err(|e| {
        invalid_ca_error(
            &ca_path,
            format!("does not contain a valid CA certificate ({e})"),
        )
    })?;

    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params
        .distinguished_name
        .push(DnType::CommonName, format!("{role} {name}"));
    params.subject_alt_names = vec![SanType::URI(identity.spiffe_uri().try_into()?)];
    if read_access {
        let uri = SanType::URI(READ_ACCESS_URI.try_into()?);
        params.subject_alt_names.push(uri);
    }
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, validity, now);
    let certificate = params.signed_by(&key, &issuer)?.pem();
    let key = key.serialize_pem();
    Ok((identity, CertificateAndKey { certificate, key }))
}

fn invalid_ca_error(path: &Path, problem: String) -> PkiError {
    PkiError::BadCa {
        path: path.into(),
        problem,
    }
}

fn cluster_uri(cluster: &str) -> String {
    format!("spiffe://{cluster}")
}

/// Returns the cluster name from the PEM file's [`CLUSTER_NAME_COMMENT_PREFIX`] comment, or else
/// from the CA certificate's SPIFFE URI.
pub fn cluster_name_from_ca(ca_pem: &str) -> Result<String, ClusterNameError> {
    let der = first_certificate(ca_pem)?;
    if let Some(rest) = ca_pem.strip_prefix(CLUSTER_NAME_COMMENT_PREFIX) {
        return Ok(rest.lines().next().unwrap_or_default().trim().to_owned());
    }
    let cert = webpki::EndEntityCert::try_from(&der).map_err(ClusterNameError::Unreadable)?;
    cert.valid_uri_names()
        .find_map(|uri| uri.strip_prefix("spiffe://").map(str::to_owned))
        .filter(|cluster| !cluster.contains('/'))
        .ok_or(ClusterNameError::Missing)
}

fn first_certificate(pem: &str) -> Result<CertificateDer<'static>, KeyError> {
    let mut found = keys::parse_certificates(pem.as_bytes())?;
    Ok(CertificateDer::from(found.swap_remove(0).der))
}

fn set_validity(params: &mut CertificateParams, validity: Duration, now: SystemTime) {
    params.not_before = (now - CLOCK_SKEW_ALLOWANCE).into();
    params.not_after = (now + validity).into();
}

fn ensure_paths_do_not_exist(paths: &[&Path]) -> Result<(), PkiError> {
    match paths.iter().find(|path| path.symlink_metadata().is_ok()) {
        Some(path) => Err(PkiError::Exists(path.to_path_buf())),
        None => Ok(()),
    }
}

fn read_pem_file(path: &Path) -> Result<String, PkiError> {
    keys::read_text(path).map_err(|error| match error {
        FileError::Read { path, source } => PkiError::File {
            what: "read",
            path,
            source,
        },
        FileError::Content { path, fault } => invalid_ca_error(&path, fault.to_string()),
    })
}

fn create_private_dir(dir: &Path) -> Result<(), PkiError> {
    // The directory holds private keys, so only its owner gets access.
    let made = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir);
    made.map_err(|source| PkiError::File {
        what: "create",
        path: dir.into(),
        source,
    })
}

fn write_new_file(path: &Path, text: &str, mode: u32) -> Result<(), PkiError> {
    let fail = |source: io::Error| match source.kind() {
        io::ErrorKind::AlreadyExists => PkiError::Exists(path.into()),
        _ => PkiError::File {
            what: "write",
            path: path.into(),
            source,
        },
    };
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .map_err(fail)?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(fail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn not_after_returns_the_expiry() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let ca = generate_ca("mail.prod", now, Duration::from_secs(600)).unwrap();
        assert_eq!(
            certificate_expiry_unix_secs(ca.certificate.as_bytes()),
            Some(1_800_000_600)
        );
        assert_eq!(certificate_expiry_unix_secs(ca.key.as_bytes()), None);
        assert_eq!(certificate_expiry_unix_secs(b""), None);
    }

    #[test]
    fn only_a_certificate_issued_with_read_access_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca");
        init_ca("mail", &ca).unwrap();
        let grants = [
            ("a", Role::Edge.into()),
            ("b", Grant::EDGE_WITH_READ_ACCESS),
        ];
        let found = grants.map(|(name, grant)| {
            let out = dir.path().join(name);
            let issued = issue_node_certificate(&ca, grant, name, &out).unwrap();
            assert_eq!(crate::NodeTls::load(&out).unwrap().identity(), issued);
            (issued.role, issued.read_access)
        });
        assert_eq!(found, [(Role::Edge, false), (Role::Edge, true)]);
    }

    #[test]
    fn nothing_is_overwritten_and_keys_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, out) = (dir.path().join("ca"), dir.path().join("node"));
        init_ca("mail.prod", &ca).unwrap();
        assert!(matches!(
            init_ca("mail.prod", &ca),
            Err(PkiError::Exists(_))
        ));
        let id = issue_node_certificate(&ca, Role::Queue, "3", &out).unwrap();
        assert_eq!(id.spiffe_uri(), "spiffe://mail.prod/queue/3");
        assert!(matches!(
            issue_node_certificate(&ca, Role::Queue, "3", &out),
            Err(PkiError::Exists(_))
        ));
        for key in [ca.join(CA_KEY_FILE), out.join(NODE_KEY_FILE)] {
            assert_eq!(
                fs::metadata(key).unwrap().permissions().mode() & 0o777,
                0o600
            );
        }
        assert!(issue_node_certificate(&ca, Role::Queue, "three", &dir.path().join("x")).is_err());
        assert!(issue_node_certificate(&ca, Role::Edge, "a/b", &dir.path().join("x")).is_err());
        let error =
            issue_node_certificate(dir.path(), Role::Edge, "a", &dir.path().join("x")).unwrap_err();
        assert!(error.to_string().contains("cannot read"), "{error}");
    }
}
