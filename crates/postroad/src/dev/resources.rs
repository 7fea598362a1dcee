//! The configuration that `dev` writes for itself.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use config::SECRETS_DIR_NAME;
use terminal::Failure;

/// Writes the resources that route all mail to an inbox on this loopback port, and generates a DKIM
/// key if none exists.
pub fn write(dir: &Path, inbox_port: u16) -> Result<(), Failure> {
    write_files(dir, inbox_port)
        .map_err(|error| Failure::Failed(format!("cannot write to {}: {error}", dir.display())))
}

fn write_files(dir: &Path, inbox_port: u16) -> io::Result<()> {
    let secret = dir.join(SECRETS_DIR_NAME).join("dkim");
    fs::create_dir_all(&secret)?;
    let path = secret.join("private.key");
    if !path.try_exists()? {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256);
        let pem = key.map_err(io::Error::other)?.serialize_pem();
        let new = path.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(pem.as_bytes())?;
        file.sync_all()?;
        fs::rename(new, path)?;
    }
    fs::write(dir.join("dev.yaml"), text(inbox_port))
}

fn text(inbox_port: u16) -> String {
    include_str!("resources.yaml").replace("INBOX_PORT", &inbox_port.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_resources_compile_without_warnings() {
        let compiled = resource::compile_dir(vec![("dev.yaml".into(), text(2526))]).unwrap();
        assert!(compiled.warnings.is_empty(), "{:?}", compiled.warnings);
    }
}
