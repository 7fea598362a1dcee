//! `postroad dkim`: generates keys in a directory of resources.

use std::path::{Path, PathBuf};

use ::doctor::Record;
use config::{PRIVATE_KEY_FILE_NAME, SECRETS_DIR_NAME};
use resource::dkim::{self, PublicKey};
use resource::{DkimAlgorithm, parse_dns_label, parse_domain};
use settings::{DkimCommand, KeyAlgorithm};
use terminal::Failure;

use crate::new_file;

/// A newly generated DKIM key: the path of its private key file, and the DNS record to publish.
pub struct GeneratedDkimKey {
    pub file: PathBuf,
    pub record: Record,
}

/// Runs `postroad dkim generate`. Prints only the DNS record on standard output, so that it can be
/// appended to a zone file.
pub fn run(command: DkimCommand) -> Result<(), Failure> {
    let DkimCommand::Generate(settings) = command;
    let domain = parse_domain(settings.domain.trim()).map_err(Failure::usage)?;
    let selector = parse_dns_label(&settings.selector)
        .map_err(|error| Failure::usage(format!("--selector: {error}")))?;
    let default_secret = || format!("{selector}-{}", domain.replace('.', "-"));
    let secret = settings.secret.unwrap_or_else(default_secret);
    let algorithm = match settings.algorithm {
        KeyAlgorithm::Rsa => DkimAlgorithm::RSA2048,
        KeyAlgorithm::Ed25519 => DkimAlgorithm::Ed25519,
    };
    let key = generate_and_write_key(&settings.files, &secret, &selector, &domain, algorithm)?;
    eprintln!("Wrote {}. Publish this DNS record:", key.file.display());
    println!("{}", key.record);
    eprintln!("To sign with this key, the RelayDomain for {domain} must list it under `outbound`:");
    eprintln!(
        "  dkim: {{mode: Imported, keys: [{{selector: {selector:?}, secretName: {secret:?}}}]}}"
    );
    Ok(())
}

/// Generates a DKIM private key and writes it to `dir/secrets/<secret>/`.
pub fn generate_and_write_key(
    dir: &Path,
    secret: &str,
    selector: &str,
    domain: &str,
    algorithm: DkimAlgorithm,
) -> Result<GeneratedDkimKey, Failure> {
    let private = dkim::generate_private_key(algorithm).map_err(Failure::failed)?;
    let public = PublicKey::from_private(&private).map_err(Failure::failed)?;
    let file = dir
        .join(SECRETS_DIR_NAME)
        .join(secret)
        .join(PRIVATE_KEY_FILE_NAME);
    new_file::write(&file, &private.to_pem())?;
    let record = Record::txt(
        &dkim::dns_record_name(selector, domain),
        public.to_txt_record(),
    );
    Ok(GeneratedDkimKey { file, record })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_matches_key_and_key_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let write =
            || generate_and_write_key(dir.path(), "k", "s1", "a.example", DkimAlgorithm::Ed25519);
        let key = write().unwrap();
        assert!(write().is_err());
        let private = keys::read_private_key(&key.file).unwrap();
        let public = PublicKey::from_private(&private).unwrap();
        assert_eq!(key.record.name, "s1._domainkey.a.example");
        assert_eq!(key.record.value, public.to_txt_record());
    }
}
