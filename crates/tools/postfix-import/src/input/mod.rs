//! Parses the Postfix configuration and the files that it names.

mod master_cf;
pub(crate) mod pattern;
mod settings;
pub(crate) mod syntax;
mod table;

use std::collections::BTreeMap;
use std::io;

use resource::decode_alias_file;

pub(crate) use master_cf::Service;
pub(crate) use settings::{Settings, default_value};
pub(crate) use table::{Entry, Table, TableKind};

use crate::report::Report;
use crate::{ImportError, Input};

/// The parsed configuration, and the findings so far.
pub(crate) struct Postfix<'a> {
    pub main: Settings,
    /// `None` if `master.cf` was not given.
    pub services: Option<Vec<Service>>,
    pub report: Report,
    read_file: &'a dyn Fn(&str) -> io::Result<Vec<u8>>,
}

impl<'a> Postfix<'a> {
    pub fn parse(input: Input<'a>) -> Result<Postfix<'a>, ImportError> {
        let written = parse_main_cf(&decode_alias_file(input.main)?)?;
        let services = match input.master {
            Some(bytes) => {
                let text = decode_alias_file(bytes)?;
                Some(master_cf::parse(&text, &written, input.machine_hostname)?)
            }
            None => None,
        };
        Ok(Postfix {
            main: Settings::new(written, input.machine_hostname)?,
            services,
            report: Report::default(),
            read_file: input.read_file,
        })
    }

    pub fn services(&self) -> &[Service] {
        self.services.as_deref().unwrap_or_default()
    }

    /// Reads a file. A relative path starts at `config_directory`.
    pub fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        if path.starts_with('/') {
            (self.read_file)(path)
        } else {
            (self.read_file)(&format!("{}/{path}", self.main.get("config_directory")))
        }
    }

    pub fn read_text(&self, path: &str) -> io::Result<String> {
        decode_alias_file(&self.read(path)?).map_err(io::Error::other)
    }
}

/// Returns the unexpanded values by name. As in Postfix, the last assignment wins.
fn parse_main_cf(text: &str) -> Result<BTreeMap<String, String>, ImportError> {
    let mut written = BTreeMap::new();
    for (number, line) in syntax::logical_lines(text) {
        // A copy from a terminal includes the warnings of `postconf`.
        if line.contains("postconf: warning: ") {
            continue;
        }
        let (name, value) = syntax::assignment(&line).ok_or(ImportError::MainSyntax(number))?;
        written.insert(name.to_owned(), value.to_owned());
    }
    if written.is_empty() {
        return Err(ImportError::Empty);
    }
    Ok(written)
}
