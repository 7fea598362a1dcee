//! The API keys and the DKIM key. The program generates them once for all runs of a process.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Result, anyhow};
use harness::child;
use harness::program::program;
use serde_json::Value;

use crate::model::text;
use crate::names::TENANTS;

pub const ACCOUNT_PASSWORD: &str = "a-password-for-all-accounts";

#[derive(Default)]
pub struct Secrets {
    /// The output of `postroad account key`, by the name of the account's Secret.
    pub keys: BTreeMap<String, Value>,
    /// Paths and contents of files in the configuration directory.
    pub files: Vec<(String, String)>,
}

pub fn secrets() -> Result<&'static Secrets> {
    static SECRETS: OnceLock<Result<Secrets>> = OnceLock::new();
    SECRETS
        .get_or_init(generate)
        .as_ref()
        .map_err(|error| anyhow!("{error:#}"))
}

fn generate() -> Result<Secrets> {
    let dir = tempfile::tempdir()?;
    let run = |arguments: &[&str]| {
        child::run(
            Command::new(program()?)
                .env_clear()
                .args(arguments)
                .current_dir(&dir),
        )
    };
    let mut secrets = Secrets::default();
    run(&[
        "dkim", "generate", "any.test", "--secret", "dkim", "-f", ".",
    ])?;
    let path = "secrets/dkim/private.key";
    secrets
        .files
        .push((path.to_owned(), fs::read_to_string(dir.path().join(path))?));
    // One key serves all tenants, because making one takes long.
    (secrets.files).push(("secrets/dkim/namespaces".into(), TENANTS.join("\n")));
    for tenant in TENANTS {
        for name in ["app", "forms"] {
            let keys: Value =
                serde_json::from_str(&run(&["account", "key", name, "-n", tenant, "-o", "json"])?)?;
            let secret = format!("{tenant}-{name}");
            secrets.files.push((
                format!("secrets/{secret}/apiKey"),
                text(&keys["api_key"]).to_owned(),
            ));
            secrets.files.push((
                format!("secrets/{secret}/password"),
                ACCOUNT_PASSWORD.to_owned(),
            ));
            secrets.keys.insert(secret, keys);
        }
    }
    Ok(secrets)
}
