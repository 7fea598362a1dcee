//! Extracts the application settings from the manual and uses them verbatim, with the application
//! itself or its mail library (`tests/clients/manual`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::clients::{fetch_client_libraries, mail_client_sources_dir};

use super::clients::{RECIPIENT, SmtpClientKind, TlsMode};
use super::relay::{AccountCredentials, NamespacedRelay, with_relay};

const MANUAL_PAGE: &str = "docs/guides/send-from-your-application.md";
/// Resources that declare the sender domain of the manual's accounts, and the recipient domain
/// example.com. Its target does not listen, so mail stays queued.
const RESOURCES_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, outbound: {dkim: {mode: Off}}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: example-com}
spec: {domain: example.com, inbound: {targets: [{host: 127.0.0.1, port: 9}]}}
";
/// Placeholder for the manual's settings in the files of `tests/clients/manual`.
const SETTINGS_PLACEHOLDER: &str = "@SETTINGS@";
/// Placeholder for the password in the manual.
const PASSWORD_PLACEHOLDER: &str = "...";

const DEVICES_HEADING: &str = "Printers, scanners and other old devices";

/// An application covered by the manual page.
struct DocumentedApplication {
    heading: &'static str,
    /// Index of the example under the heading, from 0.
    example_index: usize,
    /// The application's directory in `tests/clients/manual`.
    folder: &'static str,
    /// The language in `tests/clients` whose libraries it needs.
    language: Option<&'static str>,
}

const fn documented_app(
    heading: &'static str,
    manual_code_block: usize,
    folder: &'static str,
) -> DocumentedApplication {
    DocumentedApplication {
        heading,
        example_index: manual_code_block,
        folder,
        language: None,
    }
}

const fn with_client_libraries(
    app: DocumentedApplication,
    language: &'static str,
) -> DocumentedApplication {
    DocumentedApplication {
        language: Some(language),
        ..app
    }
}

/// Returns code block `number` (from 0) under `heading` in the manual page `path`.
pub fn example(path: &str, heading: &str, number: usize) -> Result<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("the package lies in the workspace")?;
    let page = fs::read_to_string(root.join(path))?;
    let missing = || format!("{path} has no example {number} below {heading:?}");
    let (_, section) = page
        .split_once(&format!("# {heading}\n"))
        .with_context(missing)?;
    let section = section.split("\n#").next().unwrap_or_default();
    // Splitting at code fences alternates between prose and examples.
    let text = section.split("```").nth(2 * number + 1);
    let (_, text) = text
        .and_then(|text| text.split_once('\n'))
        .with_context(missing)?;
    Ok(text.trim_end().to_owned())
}

impl DocumentedApplication {
    fn settings_from_manual(&self) -> Result<String> {
        example(MANUAL_PAGE, self.heading, self.example_index)
    }

    /// Returns the account name used in the settings.
    fn account_name(&self) -> Result<String> {
        let settings_from_manual = self.settings_from_manual()?;
        let before = settings_from_manual
            .split_once("@default")
            .map(|(before, _)| before);
        let name = before.and_then(|before| before.rsplit(['"', '\'', '=', ' ']).next());
        name.map(str::to_owned)
            .with_context(|| format!("the settings of {} name no account", self.heading))
    }

    fn check_can_send(&self, relay: &NamespacedRelay, password: &str) -> Result<()> {
        let clients = match self.language.map(fetch_client_libraries).transpose()? {
            Some(None) => return Ok(()),
            Some(Some(clients)) => clients,
            None => relay.dir().to_owned(),
        };
        let settings_from_manual = self
            .settings_from_manual()?
            .replace(PASSWORD_PLACEHOLDER, password);
        let dir = relay.dir().join(self.folder);
        fs::create_dir(&dir)?;
        for entry in fs::read_dir(mail_client_sources_dir().join("manual").join(self.folder))? {
            let entry = entry?;
            let text = fs::read_to_string(entry.path())?;
            fs::write(
                dir.join(entry.file_name()),
                text.replace(SETTINGS_PLACEHOLDER, &settings_from_manual),
            )?;
        }
        // Run the `prepare` script outside the relay's network namespace, which cannot reach a
        // package registry.
        if dir.join("prepare").exists() {
            run(Command::new("sh").args(["-e", "prepare"]).current_dir(&dir))?;
        }
        let before = relay.queued_count(RECIPIENT)?;
        let output = relay
            .command_in_network("sh")
            .args(["-e", "send"])
            .current_dir(&dir)
            .env("MAIL_PASSWORD", password)
            .env("CERTIFICATE", relay.certificate_path())
            .env("CLIENTS", clients)
            .output()?;
        ensure!(
            output.status.success() && relay.queued_count(RECIPIENT)? == before + 1,
            "{} sends nothing with these settings:\n{settings_from_manual}\n{}{}\n{}",
            self.heading,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
            relay.read_log()
        );
        Ok(())
    }
}

/// Checks that each application can send with its settings, and then a device without TLS.
fn check_applications_send(applications: &[DocumentedApplication]) {
    with_relay(RESOURCES_YAML, |relay| {
        fs::write(
            relay.resource_dir().join("edge.yaml"),
            example(MANUAL_PAGE, DEVICES_HEADING, 0)?,
        )?;
        let mut accounts = BTreeMap::new();
        for application in applications {
            let name = application.account_name()?;
            if let Entry::Vacant(place) = accounts.entry(name.clone()) {
                place.insert(relay.add_account(&name, "shop.example")?);
            }
        }
        let device = relay.add_account("printer", "printer@shop.example")?;
        relay.start()?;
        for application in applications {
            let account: &AccountCredentials = &accounts[&application.account_name()?];
            application.check_can_send(relay, &account.password)?;
        }
        let (accepted, output) =
            SmtpClientKind::Swaks.send(relay, TlsMode::Clear, "LOGIN", &device)?;
        ensure!(
            accepted,
            "a device cannot send:\n{output}\n{}",
            relay.read_log()
        );
        Ok(())
    });
}

#[test]
fn manual_settings_work_verbatim() {
    check_applications_send(&[
        documented_app("Python", 0, "smtplib"),
        with_client_libraries(documented_app("Django", 0, "django"), "python"),
        with_client_libraries(documented_app("Spring Boot", 0, "spring"), "java"),
        with_client_libraries(documented_app("Nodemailer", 0, "nodemailer"), "node"),
        with_client_libraries(documented_app("Go", 0, "go"), "go"),
    ]);
}

#[test]
#[ignore = "needs Python 3.12 or later, which the variable PYTHON may name"]
fn manual_settings_work_with_newest_django() {
    let python = std::env::var("PYTHON").unwrap_or_else(|_| "python3".into());
    let check = "import sys; sys.exit(sys.version_info < (3, 12))";
    let status = std::process::Command::new(python)
        .args(["-c", check])
        .status();
    if !status.is_ok_and(|status| status.success()) {
        eprintln!("skipped: needs Python 3.12 or later; name it in PYTHON");
        return;
    }
    check_applications_send(&[with_client_libraries(
        documented_app("Django", 1, "django"),
        "python",
    )]);
}

#[test]
#[ignore = "needs the packages php-cli, libphp-phpmailer and php-symfony-mailer"]
fn manual_settings_work_with_php_apps() {
    check_applications_send(&[
        documented_app("PHPMailer", 0, "phpmailer"),
        documented_app("Laravel", 0, "laravel"),
        documented_app("Nextcloud", 0, "nextcloud"),
    ]);
}

#[test]
#[ignore = "needs the package ruby-actionmailer"]
fn manual_settings_work_with_ruby_apps() {
    check_applications_send(&[
        documented_app("Rails", 0, "rails"),
        documented_app("GitLab", 0, "gitlab"),
    ]);
}

#[test]
#[ignore = "fetches Alertmanager from Debian's packages, and a library of Grafana"]
fn manual_settings_work_with_monitoring_apps() {
    check_applications_send(&[
        documented_app("Alertmanager", 0, "alertmanager"),
        documented_app("Grafana", 0, "grafana"),
    ]);
}
