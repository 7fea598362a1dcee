//! `postroad account key`: generates and revokes API keys.

use std::path::Path;

use config::SECRETS_DIR_NAME;
use resource::CompiledResources;
use resource::document::AccountBody;
use resource::encode::API_KEY_HASHES_MAX;
use sasl::api_key::{AccountTag, ApiKey, ApiKeyHash};
use serde_json::{Value, json};
use settings::{AccountKey, Output};
use terminal::Failure;
use terminal::out::print_json;

use super::directory::AccountFileDirectory;
use super::rollout::RolloutStatus;
use super::{Handout, account_key, print_result, yaml_edit};

/// Generates a key for an account. The thread's generator is cryptographically secure.
pub fn generate(namespace: &str, name: &str) -> ApiKey {
    ApiKey::generate(AccountTag::new(namespace, name), rand::random())
}

impl Handout for ApiKey {
    fn to_text(&self) -> String {
        format!(
            "API key            {}\n\
             access key ID      {}\n\
             secret access key  {}\n\
             fingerprint        {}\n\n\
             The access key ID and the secret access key are for the SDKs of Amazon SES.\n\
             Save the key now: it will not be shown again.\n",
            self.expose(),
            self.access_key_id().expose(),
            self.secret_access_key().expose(),
            self.to_hash().fingerprint()
        )
    }

    fn to_json(&self) -> Value {
        let hash = self.to_hash();
        json!({ "api_key": self.expose(), "access_key_id": self.access_key_id().expose(),
                "secret_access_key": self.secret_access_key().expose(),
                "fingerprint": hash.fingerprint(), "hash": hash.to_string() })
    }
}

/// Returns the fingerprints of an account's API keys.
pub fn api_key_fingerprints(account: &AccountBody) -> Vec<String> {
    let hashes = account.api_keys.iter();
    hashes.filter_map(|hash| fingerprint_of(hash)).collect()
}

fn fingerprint_of(hash: &str) -> Option<String> {
    Some(hash.parse::<ApiKeyHash>().ok()?.fingerprint())
}

/// Returns the clause that an account's description ends with, or nothing if it has no keys.
pub fn describe_api_keys(fingerprints: &[String]) -> String {
    match fingerprints {
        [] => String::new(),
        [only] => format!(", API key {only}"),
        all => format!(", API keys {}", all.join(" ")),
    }
}

/// Returns a warning for the holder of an API key, unless the resources declare an HTTP listener.
pub fn missing_http_listener_warning(compiled: &CompiledResources) -> Option<&'static str> {
    let mut listeners = compiled.edge.iter().flat_map(|edge| &edge.listeners);
    (!listeners.any(|listener| listener.is_http())).then_some(
        "API keys need an HTTP listener, and this directory declares none; add \
         `{name: https, protocol: HTTP, port: 8443}` to spec.listeners in the EdgePool",
    )
}

/// Runs `postroad account key`.
pub async fn run(settings: &AccountKey) -> Result<(), Failure> {
    match (&settings.files, &settings.revoke) {
        (Some(dir), Some(fingerprint)) => revoke(settings, dir, fingerprint).await,
        (Some(dir), None) => add(settings, dir).await,
        (None, _) => {
            print_unsaved_key(settings);
            Ok(())
        }
    }
}

fn print_unsaved_key(settings: &AccountKey) {
    let (namespace, name) = (&settings.namespace, &settings.name);
    let key = generate(namespace, name);
    match settings.output {
        Output::Json => print_json(&key.to_json()),
        Output::Table => println!(
            "{}\nThe key does not work yet. Store it as `apiKey` in the Secret of account {name} \
             in namespace {namespace},\nor add its hash to that account's `apiKeyHashes`:\n  {}",
            key.to_text(),
            key.to_hash()
        ),
    }
}

async fn add(settings: &AccountKey, dir: &Path) -> Result<(), Failure> {
    let name = &settings.name;
    let directory = AccountFileDirectory::lock(dir)?;
    let account = account_key(&settings.namespace, name);
    let mut wanted = directory.account(&account)?;
    if wanted.api_keys.len() >= API_KEY_HASHES_MAX {
        return Err(Failure::Failed(format!(
            "account {name} already has {} API keys; revoke one first with --revoke FINGERPRINT: {}",
            wanted.api_keys.len(),
            api_key_fingerprints(&wanted).join(" ")
        )));
    }
    let key = generate(&settings.namespace, name);
    let hash = key.to_hash().to_string();
    wanted.api_keys.insert(0, hash.clone());
    let change = |text: &str| yaml_edit::with_api_key_hash(text, &hash);
    let file = directory
        .edit_account(&account, &change, Some(&wanted))
        .map_err(|failure| {
            Failure::Failed(format!(
                "{failure}\nWithout -f, this command prints a key and the hash to add to \
                 `apiKeyHashes`"
            ))
        })?;
    directory.warn_without_http_listener();
    drop(directory);
    let rollout = RolloutStatus::wait(dir, settings.wait.seconds).await;
    print_result(settings.output, &rollout, &file, name, &key);
    rollout.into_result()
}

async fn revoke(settings: &AccountKey, dir: &Path, fingerprint: &str) -> Result<(), Failure> {
    let name = &settings.name;
    let directory = AccountFileDirectory::lock(dir)?;
    let account = account_key(&settings.namespace, name);
    let mut wanted = directory.account(&account)?;
    let is_revoked = |hash: &String| fingerprint_of(hash).as_deref() == Some(fingerprint);
    // The argument is not quoted, because it may be the key itself.
    let Some(hash) = wanted
        .api_keys
        .iter()
        .find(|hash| is_revoked(hash))
        .cloned()
    else {
        return Err(Failure::Failed(format!(
            "account {name} has no API key with that fingerprint; list the fingerprints with \
             `postroad account list -f {}`",
            dir.display()
        )));
    };
    // The edit is checked against this, so it fails if a second copy of the key would stay valid.
    wanted.api_keys.retain(|hash| !is_revoked(hash));
    let change = |text: &str| yaml_edit::without_api_key_hash(text, &hash);
    let edited = directory.edit_account(&account, &change, Some(&wanted));
    edited.map_err(|failure| match directory.password_secret_name(&account) {
        Some(secret) => Failure::Failed(format!(
            "API key {fingerprint} was not revoked. If it is stored in {}, delete its file \
             `apiKey` or `previousApiKey` there. Otherwise: {failure}",
            keys::redacted_path(&dir.join(SECRETS_DIR_NAME).join(secret))
        )),
        None => failure,
    })?;
    drop(directory);
    let rollout = RolloutStatus::wait(dir, settings.wait.seconds).await;
    match settings.output {
        Output::Json => {
            print_json(&json!({ "revoked": fingerprint, "in_effect": rollout.is_confirmed() }));
        }
        Output::Table => rollout.print(
            &format!("account {name}: API key {fingerprint} is revoked"),
            &format!("account {name}: API key {fingerprint} was removed from the account's file"),
        ),
    }
    rollout.into_result()
}
