//! `postroad account`: manages the accounts that applications log in with, in a resource directory.
//!
//! ```text
//! api_key.rs          generates and revokes API keys
//! client_settings.rs  formats the SMTP settings for an application
//! yaml_edit.rs        generates and edits an account's YAML
//! directory.rs        reads and writes the files
//! rollout.rs          checks whether running nodes have applied a change
//! ```

mod api_key;
mod client_settings;
mod directory;
mod rollout;
mod yaml_edit;

use std::path::Path;

use resource::document::AccountBody;
use resource::encode::{self, AccountSecret, ResourceId};
use resource::{AccountAccess, DocumentKey, DocumentKind, SubmissionAccountSpec};
use sasl::{ScramVerifier, Secret};
use serde_json::{Value, json};
use settings::{AccountAdd, AccountCommand, AccountList, AccountNamed, AccountPassword, Output};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};

use crate::password;
pub(super) use api_key::{api_key_fingerprints, describe_api_keys, missing_http_listener_warning};
use client_settings::ClientSettings;
use directory::AccountFileDirectory;
use rollout::RolloutStatus;
use yaml_edit::{Credential, NewAccount};

/// The namespace that is omitted from account file names.
const DEFAULT_NAMESPACE: &str = "default";
/// The default listen address of `postroad up`.
const DEFAULT_UP_ADDRESS: &str = "127.0.0.1:2525";

/// What an application needs to log in. It is printed once, because only a hash is stored.
trait Handout {
    fn to_text(&self) -> String;
    fn to_json(&self) -> Value;
}

/// Runs a `postroad account` subcommand.
///
/// # Errors
/// Exit code 1 if the change fails or a running node does not apply it, 2 for invalid usage.
pub async fn run(command: AccountCommand) -> Result<(), Failure> {
    match command {
        AccountCommand::Add(settings) => add_account(&settings).await,
        AccountCommand::Password(settings) => change_password(&settings).await,
        AccountCommand::Key(settings) => api_key::run(&settings).await,
        AccountCommand::List(settings) => list_accounts(&settings),
        AccountCommand::Suspend(account) => set_suspended(&account, true).await,
        AccountCommand::Resume(account) => set_suspended(&account, false).await,
        AccountCommand::Remove(account) => remove(&account).await,
    }
}

fn account_key(namespace: &str, name: &str) -> DocumentKey {
    DocumentKey::new(DocumentKind::SubmissionAccount, namespace, name)
}

/// Returns the new password, and whether it was generated and so must be printed.
fn read_or_generate_password(from_stdin: bool) -> Result<(Secret, bool), Failure> {
    if from_stdin {
        Ok((password::from_stdin()?, false))
    } else {
        Ok((password::generate(), true))
    }
}

async fn add_account(settings: &AccountAdd) -> Result<(), Failure> {
    let (namespace, name) = (&settings.namespace, &settings.name);
    if settings.api_key {
        let key = api_key::generate(namespace, name);
        let hash = key.to_hash().to_string();
        return create_account(settings, Credential::ApiKeyHash(&hash), &key).await;
    }
    let (password, is_new) = read_or_generate_password(settings.password_stdin)?;
    let verifier = ScramVerifier::from_password(password.expose(), rand::random()).to_string();
    let username = settings.username.clone();
    let client_settings = ClientSettings {
        server: &settings.server,
        username: &username.unwrap_or_else(|| format!("{name}@{namespace}")),
        password: is_new.then_some(&password),
        senders: &settings.sender,
    };
    create_account(settings, Credential::Verifier(&verifier), &client_settings).await
}

async fn create_account(
    settings: &AccountAdd,
    credential: Credential<'_>,
    handout: &impl Handout,
) -> Result<(), Failure> {
    let (namespace, name) = (&settings.namespace, &settings.name);
    let account = NewAccount {
        namespace,
        name,
        username: settings.username.as_deref(),
        senders: &settings.sender,
        credential,
        access: settings.access.into(),
    };
    let Some(dir) = &settings.files else {
        validate_account(settings)?;
        match settings.output {
            Output::Json => {
                let mut all = handout.to_json();
                all["resource"] = account.to_json();
                print_json(&all);
            }
            Output::Table => {
                print!("{}", account.to_yaml());
                eprint!("{}", handout.to_text());
            }
        }
        return Ok(());
    };
    let directory = AccountFileDirectory::lock(dir)?;
    if directory.account(&account_key(namespace, name)).is_ok() {
        return Err(Failure::Failed(format!(
            "account {name} already exists in namespace {namespace}; to add a new password, use `postroad account password`, or `postroad account key` for an API key"
        )));
    }
    let file = match namespace.as_str() {
        DEFAULT_NAMESPACE => format!("account-{name}.yaml"),
        // A dot separates name and namespace unambiguously, because neither contains one.
        other => format!("account-{name}.{other}.yaml"),
    };
    let file = directory.add_file(&file, &account.to_yaml())?;
    if settings.api_key {
        directory.warn_without_http_listener();
    }
    drop(directory);
    let rollout = RolloutStatus::wait(dir, settings.wait.seconds).await;
    print_result(settings.output, &rollout, &file, name, handout);
    eprintln!("\n{}", self_signed_certificate_warning(&settings.data));
    rollout
        .into_result()
        .map_err(|failure| explain_unknown_access(failure, &file))
}

/// Adds the remedy if a running node of an earlier release has refused a new account's file.
fn explain_unknown_access(failure: Failure, file: &Path) -> Failure {
    match failure {
        Failure::Failed(text) if text.contains("spec.access") => Failure::Failed(format!(
            "{text}\nThat node runs an earlier release, which cannot restrict accounts. Upgrade it, \
             or remove the line `access` from {} to give the account access to all mail of its \
             namespace, as `--access tenant` does",
            file.display()
        )),
        other => other,
    }
}

/// Returns a warning that, once an account exists, `postroad up` offers STARTTLS with a self-signed
/// certificate, which breaks clients that verify certificates.
pub(super) fn self_signed_certificate_warning(data: &Path) -> String {
    format!(
        "Authentication requires TLS, so the relay offers STARTTLS to all clients once an account \
         exists.\nWithout --tls, `postroad up` uses a self-signed certificate, which it writes \
         to\n  {}\nClients that verify certificates fail until they trust that file, even if they \
         do not\nlog in. Set SSL_CERT_FILE to that path (Node.js: NODE_EXTRA_CA_CERTS), or start \
         the relay\nwith --tls and a certificate from a CA that the clients trust.",
        data_dir::tls_dir(data).join("tls.crt").display()
    )
}

/// The account that `postroad init` writes.
pub(super) struct InitialAccount {
    pub file_name: String,
    pub yaml: String,
    pub username: String,
    /// The SMTP settings to print for the application, including the generated password.
    pub settings: String,
}

/// Builds an account that may send as any address of `domain`. Writes nothing.
pub(super) fn build_initial_account(name: &str, domain: &str) -> InitialAccount {
    let password = password::generate();
    let verifier = ScramVerifier::from_password(password.expose(), rand::random()).to_string();
    let senders = [domain.to_owned()];
    let username = format!("{name}@{DEFAULT_NAMESPACE}");
    let account = NewAccount {
        namespace: DEFAULT_NAMESPACE,
        name,
        username: None,
        senders: &senders,
        credential: Credential::Verifier(&verifier),
        access: AccountAccess::OwnMail,
    };
    let client_settings = ClientSettings {
        server: DEFAULT_UP_ADDRESS,
        username: &username,
        password: Some(&password),
        senders: &senders,
    };
    InitialAccount {
        file_name: format!("account-{name}.yaml"),
        yaml: account.to_yaml(),
        settings: client_settings.to_text(),
        username,
    }
}

/// Validates the account as nodes would. Otherwise errors would only appear when the resource is
/// used. Its credential is generated, so it is left out.
fn validate_account(settings: &AccountAdd) -> Result<(), Failure> {
    let spec = SubmissionAccountSpec {
        username: settings.username.clone(),
        api_key_hashes: Some(Vec::new()),
        senders: settings.sender.clone(),
        ..SubmissionAccountSpec::default()
    };
    let named = ResourceId {
        namespace: &settings.namespace,
        name: &settings.name,
        generation: 0,
    };
    let secret = AccountSecret::default();
    let checked = encode::encode_submission_account(named, &spec, &secret);
    checked.map(drop).map_err(|faults| {
        let texts: Vec<String> = faults.iter().map(ToString::to_string).collect();
        Failure::Failed(texts.join("\n"))
    })
}

/// Prints the file, the rollout status and the application's settings. The credential is printed
/// even if the change is not in effect, because it is not stored anywhere.
fn print_result(
    output: Output,
    rollout: &RolloutStatus<'_>,
    file: &Path,
    name: &str,
    handout: &impl Handout,
) {
    let file = file.display();
    match output {
        Output::Json => {
            let mut all = handout.to_json();
            all["file"] = file.to_string().into();
            all["in_effect"] = rollout.is_confirmed().into();
            print_json(&all);
        }
        Output::Table => {
            let account = format!("{file}: account {name} is");
            rollout.print(&format!("{account} in effect"), &format!("{account} saved"));
            println!("\n{}", handout.to_text().trim_end());
        }
    }
}

async fn change_password(settings: &AccountPassword) -> Result<(), Failure> {
    let account = &settings.account;
    let (dir, name) = (&account.files, &account.name);
    // Read the password before taking the lock, because typing may be slow.
    let (password, is_new) = read_or_generate_password(settings.password_stdin)?;
    let directory = AccountFileDirectory::lock(dir)?;
    let key = account_key(&account.namespace, name);
    if let Some(secret) = directory.password_secret_name(&key) {
        let dir = dir.join(config::SECRETS_DIR_NAME).join(secret);
        return Err(Failure::Failed(format!(
            "the password of account {name} is stored in {}: write the new password to the file \
             `password` there, and keep the old one in `previousPassword` while applications still \
             use it",
            keys::redacted_path(&dir)
        )));
    }
    let before = directory.account(&key)?;
    if settings.drop_previous {
        return drop_previous_password(directory, &key, &before, settings).await;
    }
    let drop_previous_command = format!(
        "postroad account password {name} --namespace {} -f {} --drop-previous",
        account.namespace,
        dir.display()
    );
    if before.verifiers.len() > 1 {
        return Err(Failure::Failed(format!(
            "account {name} already has two passwords, and applications may still use the older one; remove the older password first: {drop_previous_command}"
        )));
    }
    let newest: Option<ScramVerifier> = before.verifiers.first().and_then(|one| one.parse().ok());
    // Reuse the salt: challenge-response clients can use either password only if both are hashed
    // the same way.
    let salt = newest.and_then(|one| one.salt());
    let salt = salt.unwrap_or_else(rand::random);
    let verifier = ScramVerifier::from_password(password.expose(), salt).to_string();
    let mut wanted = before.clone();
    wanted.verifiers.insert(0, verifier.clone());
    let change = |text: &str| yaml_edit::with_verifier(text, &before.verifiers, &verifier);
    let file = directory.edit_account(&key, &change, Some(&wanted))?;
    drop(directory);
    let rollout = RolloutStatus::wait(dir, account.wait.seconds).await;
    let client_settings = ClientSettings {
        server: &settings.server,
        username: &before.username,
        password: is_new.then_some(&password),
        senders: &before.senders,
    };
    print_result(settings.output, &rollout, &file, name, &client_settings);
    if settings.output == Output::Table && !before.verifiers.is_empty() {
        println!(
            "The previous password still works. When all applications use the new password, run: {drop_previous_command}"
        );
    }
    rollout.into_result()
}

async fn drop_previous_password(
    directory: AccountFileDirectory,
    key: &DocumentKey,
    before: &AccountBody,
    settings: &AccountPassword,
) -> Result<(), Failure> {
    let dropped = before.verifiers.get(1);
    if let Some(former) = dropped {
        let mut wanted = before.clone();
        wanted.verifiers.truncate(1);
        let change = |text: &str| yaml_edit::without_verifier(text, former);
        directory.edit_account(key, &change, Some(&wanted))?;
    }
    drop(directory);
    let account = &settings.account;
    let rollout = RolloutStatus::wait(&account.files, account.wait.seconds).await;
    let name = &account.name;
    match (settings.output, dropped) {
        (Output::Json, _) => print_json(
            &json!({ "dropped": dropped.is_some(), "in_effect": rollout.is_confirmed() }),
        ),
        (_, Some(_)) => rollout.print(
            &format!("account {name}: only the newest password is now valid"),
            &format!("account {name}: the previous password was removed from the account's file"),
        ),
        (_, None) => rollout.print(
            &format!("account {name} has only one password; nothing was removed"),
            &format!("the configuration file of account {name} contains only one password"),
        ),
    }
    rollout.into_result()
}

fn list_accounts(settings: &AccountList) -> Result<(), Failure> {
    let directory = AccountFileDirectory::read(&settings.files)?;
    if settings.output == Output::Json {
        let all: Vec<Value> = directory
            .accounts()
            .map(|(key, body)| {
                json!({
                    "namespace": &*key.namespace, "name": &*key.name, "username": body.username,
                    "senders": body.senders, "suspended": body.suspended,
                    "passwords": body.verifiers.len(), "api_keys": api_key_fingerprints(&body),
                })
            })
            .collect();
        print_json(&json!({ "accounts": all }));
        return Ok(());
    }
    let rows: Vec<Vec<String>> = directory
        .accounts()
        .map(|(key, body)| account_table_row(key, &body))
        .collect();
    let heading = ["ACCOUNT", "USERNAME", "SENDERS", "STATE"];
    print!("{}", table(&heading, &rows));
    Ok(())
}

fn account_table_row(key: &DocumentKey, body: &AccountBody) -> Vec<String> {
    let state = match (body.suspended, body.verifiers.len()) {
        (true, _) => "suspended",
        (false, 0 | 1) => "active",
        (false, _) => "active, with two passwords",
    };
    vec![
        format!("{}/{}", key.namespace, key.name),
        sanitize_for_terminal(&body.username),
        sanitize_for_terminal(&body.senders.join(", ")),
        format!("{state}{}", describe_api_keys(&api_key_fingerprints(body))),
    ]
}

async fn set_suspended(account: &AccountNamed, suspended: bool) -> Result<(), Failure> {
    let directory = AccountFileDirectory::lock(&account.files)?;
    let key = account_key(&account.namespace, &account.name);
    let before = directory.account(&key)?;
    let (state, description) = if suspended {
        (
            "Suspended",
            "is suspended: logins are rejected, but mail that is already queued is still delivered",
        )
    } else {
        ("Active", "is active and can log in")
    };
    if before.suspended != suspended {
        let wanted = AccountBody {
            suspended,
            ..before
        };
        let change = |text: &str| yaml_edit::with_state(text, state);
        directory.edit_account(&key, &change, Some(&wanted))?;
    }
    drop(directory);
    // Wait even if the file was already in this state, because a node may have rejected that
    // change.
    let rollout = RolloutStatus::wait(&account.files, account.wait.seconds).await;
    rollout.print(
        &format!("account {} {description}", account.name),
        &format!(
            "account {} is now set to {} in its configuration file",
            account.name,
            state.to_lowercase()
        ),
    );
    rollout.into_result()
}

async fn remove(account: &AccountNamed) -> Result<(), Failure> {
    let directory = AccountFileDirectory::lock(&account.files)?;
    let key = account_key(&account.namespace, &account.name);
    directory.account(&key)?;
    let file = directory.edit_account(&key, &|_| Some(String::new()), None)?;
    drop(directory);
    let rollout = RolloutStatus::wait(&account.files, account.wait.seconds).await;
    let saved = format!(
        "account {} was removed from {}",
        account.name,
        file.display()
    );
    rollout.print(&format!("{saved}; its logins are now rejected"), &saved);
    rollout.into_result()
}
