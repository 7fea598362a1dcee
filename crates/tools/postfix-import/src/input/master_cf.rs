//! The services of `master.cf` (master(5)).

use std::collections::BTreeMap;

use super::Settings;
use super::syntax::{assignment, logical_lines, split_outside_braces, unbrace};
use crate::ImportError;
use crate::report::Origin;

/// Maximum number of services, each of which holds a copy of the parameters. A stock file has 30.
const SERVICES_MAX: usize = 1000;

/// One service.
pub(crate) struct Service {
    /// A transport's name, or a listener's `[HOST:]PORT`.
    pub name: String,
    pub is_inet: bool,
    /// The daemon, such as `smtpd`.
    pub command: String,
    /// The parameters that `-o` options set.
    pub overrides: Vec<String>,
    /// The parameters with those options applied.
    pub settings: Settings,
}

impl Service {
    /// Returns where the service's value of `setting` is written.
    pub fn origin(&self, setting: &str) -> Origin {
        let origin = Origin::from(setting);
        if setting == "master.cf" || self.overrides.iter().any(|name| name == setting) {
            origin.within(&format!("service {}", self.name))
        } else {
            origin
        }
    }
}

pub(super) fn parse(
    text: &str,
    main: &BTreeMap<String, String>,
    machine_hostname: &str,
) -> Result<Vec<Service>, ImportError> {
    let mut services = Vec::new();
    for (number, line) in logical_lines(text) {
        let invalid = || ImportError::MasterSyntax(number);
        let words = split_outside_braces(&line, char::is_whitespace);
        let [name, kind, _, _, _, _, _, command, arguments @ ..] = words.as_slice() else {
            return Err(invalid());
        };
        let kinds = ["inet", "unix", "unix-dgram", "fifo", "pass"];
        if !kinds.contains(kind) || services.len() == SERVICES_MAX {
            return Err(invalid());
        }
        let (mut raw, mut overrides) = (main.clone(), Vec::new());
        // Later words are the arguments of an external program.
        let mut arguments = arguments.iter().take_while(|one| !one.starts_with("argv="));
        while let Some(argument) = arguments.next() {
            let option = match argument.strip_prefix("-o") {
                Some("") => *arguments.next().ok_or_else(invalid)?,
                Some(attached) => attached,
                None => continue,
            };
            let (name, value) = assignment(unbrace(option)).ok_or_else(invalid)?;
            raw.insert(name.to_owned(), value.to_owned());
            overrides.push(name.to_owned());
        }
        services.push(Service {
            name: (*name).to_owned(),
            is_inet: *kind == "inet",
            command: (*command).to_owned(),
            overrides,
            settings: Settings::new(raw, machine_hostname)?,
        });
    }
    Ok(services)
}
