//! `postroad init`: writes a first directory of resources, with a DKIM key and an account.

pub mod from_settings;
mod inputs;
mod templates;

use std::path::Path;

use ::doctor::Record;
use config::{PASSWORD, SECRETS_DIR_NAME, USERNAME_FILE};
use resource::DkimAlgorithm;
use settings::{DEFAULT_DATA_DIR, DEFAULT_DKIM_SELECTOR, Init};
use terminal::Failure;
use terminal::table::shell_quote;

use crate::account::{self, InitialAccount};
use crate::{dkim, new_file};
use inputs::InitInputs;

/// Runs `postroad init`. Writes nothing until all inputs are collected and valid.
pub fn run(settings: &Init) -> Result<(), Failure> {
    let dir = settings.directory.as_path();
    new_file::require_empty_dir(dir, "init")?;
    let answers = inputs::collect_inputs(settings)?;
    let account = account::build_initial_account(&answers.account, &answers.domain);
    let mut files = templates::resource_files(&answers);
    files.push((account.file_name.clone(), account.yaml.clone()));
    config::compile_texts(dir, files.clone()).map_err(Failure::usage)?;
    let record = write(dir, &answers, &files).map_err(|error| {
        let dir = dir.display();
        Failure::failed(format!("{error}; {dir} may be incomplete"))
    })?;
    println!("Wrote {}.", dir.display());
    print_dns_records(&answers, &record);
    print_next_steps(dir, &answers, &account);
    Ok(())
}

/// Writes the secrets and resource files, and returns the DKIM DNS record. Secrets are written
/// first, so that no resource refers to a missing one.
fn write(dir: &Path, answers: &InitInputs, files: &[(String, String)]) -> Result<Record, Failure> {
    let (domain, algorithm) = (&answers.domain, DkimAlgorithm::RSA2048);
    let key = dkim::generate_and_write_key(
        dir,
        templates::DKIM_SECRET_NAME,
        DEFAULT_DKIM_SELECTOR,
        domain,
        algorithm,
    )?;
    if let Some(smart_host) = &answers.smart_host {
        let secret = dir
            .join(SECRETS_DIR_NAME)
            .join(templates::PROVIDER_SECRET_NAME);
        new_file::write(&secret.join(USERNAME_FILE), &smart_host.username)?;
        new_file::write(&secret.join(PASSWORD), smart_host.password.expose())?;
    }
    for (name, text) in files {
        new_file::write(&dir.join(name), text)?;
    }
    Ok(key.record)
}

fn print_dns_records(answers: &InitInputs, dkim: &Record) {
    let (domain, hostname) = (&answers.domain, &answers.hostname);
    println!("\nPublish these DNS records:\n\n{dkim}");
    let dmarc = Record::txt(&format!("_dmarc.{domain}"), "v=DMARC1; p=none");
    println!("{dmarc}");
    if answers.smart_host.is_some() {
        println!(
            "\nIf the domain already has a DMARC record, keep it. For SPF, follow your provider's \
             guide."
        );
    } else {
        let spf = Record::txt(domain, format!("v=spf1 a:{hostname} ~all"));
        println!("{spf}\n\nIf the domain already has a DMARC record, keep it.");
        println!(
            "If the domain already has an SPF record, add a:{hostname} to it: only one SPF record \
             is allowed."
        );
        println!(
            "{hostname} must resolve to this machine's public IP address, which needs a matching \
             reverse DNS (PTR) record."
        );
    }
}

fn print_next_steps(dir: &Path, answers: &InitInputs, account: &InitialAccount) {
    let (domain, username) = (&answers.domain, &account.username);
    println!(
        "\nYour application's SMTP settings:\n\n{}",
        account.settings
    );
    println!(
        "{}",
        account::self_signed_certificate_warning(Path::new(DEFAULT_DATA_DIR))
    );
    let dir = shell_quote(&dir.to_string_lossy());
    println!("\nStart the relay:\n\n  postroad up -f {dir}");
    println!("\nThen, in another terminal, check the DNS records and send a message:\n");
    println!("  postroad doctor {domain} -f {dir}");
    println!("  postroad send --user {username} --from test@{domain} --to YOUR-ADDRESS");
}
