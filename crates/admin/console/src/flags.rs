//! Turns the fields of a form into the flags of a command.
//!
//! The command's own parser then validates them, so a page and the command it names always agree.

use std::error::Error;

use clap::error::ContextKind;
use clap::{Args, Command};
use terminal::Failure;
use web::FormParams;

use crate::page::shell_quote;

/// Maximum bytes of a value that an error may quote. More would let a crafted link inject text into
/// the page.
const QUOTED_BYTES_MAX: usize = 12;

/// Command-line arguments built from the fields of a web form.
#[derive(Clone, Default)]
pub(super) struct FormFlags(Vec<String>);

impl FormFlags {
    /// Creates one flag for each field in `names` that has a value.
    pub(super) fn from_params(params: &FormParams, names: &[&str]) -> FormFlags {
        let add = |flags: FormFlags, name: &&str| flags.with_flag(name, params.get(name));
        names.iter().fold(FormFlags::default(), add)
    }

    pub(super) fn with_flag(mut self, name: &str, value: Option<&str>) -> FormFlags {
        self.0
            .extend(value.map(|value| format!("--{name}={value}")));
        self
    }

    /// Adds the positional argument, which must come last.
    pub(super) fn with_positional(mut self, value: Option<&str>) -> FormFlags {
        if value.is_some_and(|value| value.starts_with('-')) {
            self.0.push("--".into());
        }
        self.0.extend(value.map(str::to_owned));
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the equivalent shell command line.
    pub(super) fn to_command_line(&self, name: &str) -> String {
        let words = self.0.iter().map(|word| format!(" {}", shell_quote(word)));
        format!("postroad {name}{}", words.collect::<String>())
    }

    pub(super) fn parse<T: Args>(&self) -> Result<T, Failure> {
        let command = T::augment_args(Command::new("postroad").no_binary_name(true));
        let matches = command
            .try_get_matches_from(&self.0)
            .map_err(invalid_value_failure)?;
        T::from_arg_matches(&matches).map_err(invalid_value_failure)
    }
}

fn invalid_value_failure(error: clap::Error) -> Failure {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let (flag, value) = (
        context(ContextKind::InvalidArg),
        context(ContextKind::InvalidValue),
    );
    let name = flag.split(' ').next().unwrap_or_default();
    let name = name.trim_matches(|c: char| !c.is_ascii_alphabetic());
    // Search the error text for the value's longest word, because a parser may quote the value
    // escaped or trimmed.
    let word = value
        .split(|c: char| !c.is_alphanumeric())
        .max_by_key(|word| word.len());
    let is_safe = |advice: &String| {
        value.len() <= QUOTED_BYTES_MAX || !advice.contains(word.unwrap_or_default())
    };
    let advice = error.source().map(ToString::to_string).filter(is_safe);
    let advice = advice
        .map(|advice| format!(": {advice}"))
        .unwrap_or_default();
    Failure::Usage(format!(
        "Invalid value for `{}`{advice}.",
        name.to_ascii_lowercase()
    ))
}

#[cfg(test)]
mod tests {
    use settings::Filter;
    use settings::history::Log;

    use super::*;

    #[test]
    fn fields_are_parsed_like_flags_and_never_as_other_flags() {
        let params = FormParams::parse(b"destination=Example.COM&tenant=&other=1");
        let flags = FormFlags::from_params(&params, &["destination", "tenant"]);
        assert_eq!(
            flags.to_command_line("queue list"),
            "postroad queue list --destination=Example.COM"
        );
        let filter: Filter = flags.parse().unwrap();
        assert_eq!(filter.destination.as_deref(), Some("example.com"));
        assert!(
            flags
                .with_positional(Some("--state=held"))
                .parse::<Filter>()
                .is_err()
        );
    }

    #[test]
    fn an_error_gives_advice_without_repeating_free_text() {
        let error = |name, value| {
            let flags = FormFlags::default().with_flag(name, Some(value));
            flags.parse::<Log>().unwrap_err().to_string()
        };
        assert!(error("since", "7").starts_with("Invalid value for `since`: expected an age"));
        assert_eq!(
            error("result", "call \"this\" number now"),
            "Invalid value for `result`."
        );
    }
}
