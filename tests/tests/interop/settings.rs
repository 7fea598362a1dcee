//! Extracts the application settings from the manual and uses them verbatim, with the application
//! itself or its mail library (`tests/clients/manual`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::clients::{fetch, folder};

use super::clients::{Client, RECIPIENT, Security};
use super::relay::{Account, Relay, with_relay};

const PAGE: &str = "docs/send-from-your-application.md";
/// Resources that declare the sender domain of the manual's accounts, and the recipient domain
/// example.com. Its target does not listen, so mail stays queued.
const RESOURCES: &str = "\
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
struct Application {
    heading: &'static str,
    /// Index of the example under the heading, from 0.
    example: usize,
    /// The application's directory in `tests/clients/manual`.
    folder: &'static str,
    /// The language in `tests/clients` whose libraries it needs.
    language: Option<&'static str>,
}

const fn app(heading: &'static str, example: usize, folder: &'static str) -> Application {
    Application {
        heading,
        example,
        folder,
        language: None,
    }
}

const fn with_libraries(app: Application, language: &'static str) -> Application {
    Application {
        language: Some(language),
        ..app
    }
}

/// Returns code block `number` (from 0) under `heading` in the manual page.
fn example(heading: &str, number: usize) -> Result<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .context("the package lies in the workspace")?;
    let page = fs::read_to_string(root.join(PAGE))?;
    let missing = || format!("{PAGE} has no example {number} below {heading:?}");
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

impl Application {
    fn settings(&self) -> Result<String> {
        example(self.heading, self.example)
    }

    /// Returns the account name used in the settings.
    fn account(&self) -> Result<String> {
        let settings = self.settings()?;
        let before = settings.split_once("@default").map(|(before, _)| before);
        let name = before.and_then(|before| before.rsplit(['"', '\'', '=', ' ']).next());
        name.map(str::to_owned)
            .with_context(|| format!("the settings of {} name no account", self.heading))
    }

    fn check_sends(&self, relay: &Relay, password: &str) -> Result<()> {
        let clients = match self.language.map(fetch).transpose()? {
            Some(None) => return Ok(()),
            Some(Some(clients)) => clients,
            None => relay.dir().to_owned(),
        };
        let settings = self.settings()?.replace(PASSWORD_PLACEHOLDER, password);
        let dir = relay.dir().join(self.folder);
        fs::create_dir(&dir)?;
        for entry in fs::read_dir(folder().join("manual").join(self.folder))? {
            let entry = entry?;
            let text = fs::read_to_string(entry.path())?;
            fs::write(
                dir.join(entry.file_name()),
                text.replace(SETTINGS_PLACEHOLDER, &settings),
            )?;
        }
        // Run the `prepare` script outside the relay's network namespace, which cannot reach a
        // package registry.
        if dir.join("prepare").exists() {
            run(Command::new("sh").args(["-e", "prepare"]).current_dir(&dir))?;
        }
        let before = relay.queued_count(RECIPIENT)?;
        let output = relay
            .command("sh")
            .args(["-e", "send"])
            .current_dir(&dir)
            .env("MAIL_PASSWORD", password)
            .env("CERTIFICATE", relay.certificate())
            .env("CLIENTS", clients)
            .output()?;
        ensure!(
            output.status.success() && relay.queued_count(RECIPIENT)? == before + 1,
            "{} sends nothing with these settings:\n{settings}\n{}{}\n{}",
            self.heading,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
            relay.log()
        );
        Ok(())
    }
}

/// Checks that each application can send with its settings, and then a device without TLS.
fn check_applications_send(applications: &[Application]) {
    with_relay(RESOURCES, |relay| {
        fs::write(
            relay.files().join("edge.yaml"),
            example(DEVICES_HEADING, 0)?,
        )?;
        let mut accounts = BTreeMap::new();
        for application in applications {
            let name = application.account()?;
            if let Entry::Vacant(place) = accounts.entry(name.clone()) {
                place.insert(relay.add_account(&name, "shop.example")?);
            }
        }
        let device = relay.add_account("printer", "printer@shop.example")?;
        relay.start()?;
        for application in applications {
            let account: &Account = &accounts[&application.account()?];
            application.check_sends(relay, &account.password)?;
        }
        let (accepted, output) = Client::Swaks.send(relay, Security::Clear, "LOGIN", &device)?;
        ensure!(accepted, "a device cannot send:\n{output}\n{}", relay.log());
        Ok(())
    });
}

#[test]
fn settings_of_the_manual_work_as_they_stand() {
    check_applications_send(&[
        with_libraries(app("Django", 0, "django"), "python"),
        with_libraries(app("Spring Boot", 0, "spring"), "java"),
        with_libraries(app("Nodemailer", 0, "nodemailer"), "node"),
        with_libraries(app("Go", 0, "go"), "go"),
    ]);
}

#[test]
#[ignore = "needs Python 3.12 or later, which the variable PYTHON may name"]
fn settings_of_the_newest_django() {
    let python = std::env::var("PYTHON").unwrap_or_else(|_| "python3".into());
    let check = "import sys; sys.exit(sys.version_info < (3, 12))";
    let status = std::process::Command::new(python)
        .args(["-c", check])
        .status();
    if !status.is_ok_and(|status| status.success()) {
        eprintln!("skipped: needs Python 3.12 or later; name it in PYTHON");
        return;
    }
    check_applications_send(&[with_libraries(app("Django", 1, "django"), "python")]);
}

#[test]
#[ignore = "needs the packages php-cli, libphp-phpmailer and php-symfony-mailer"]
fn settings_of_php() {
    check_applications_send(&[
        app("PHPMailer", 0, "phpmailer"),
        app("Laravel", 0, "laravel"),
        app("Nextcloud", 0, "nextcloud"),
    ]);
}

#[test]
#[ignore = "needs the package ruby-actionmailer"]
fn settings_of_ruby() {
    check_applications_send(&[app("Rails", 0, "rails"), app("GitLab", 0, "gitlab")]);
}

#[test]
#[ignore = "fetches Alertmanager from Debian's packages, and a library of Grafana"]
fn settings_of_monitoring() {
    check_applications_send(&[
        app("Alertmanager", 0, "alertmanager"),
        app("Grafana", 0, "grafana"),
    ]);
}
