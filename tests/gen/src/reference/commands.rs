//! Generates the reference of commands, flags and exit codes from the clap definitions.

use clap::{Arg, Command, CommandFactory};

use super::{markdown_table, page_header, sort_rows_by_name};

#[allow(dead_code, reason = "only its commands are printed here")]
#[path = "../../../../operator/src/settings/mod.rs"]
mod operator;

#[path = "../../../../crates/postroad/src/exit_code.rs"]
mod exit_code;

const FLAG_TABLE_COLUMNS: [&str; 4] = ["flag", "variable", "default", "meaning"];
/// A flag shared by at least this many commands is listed only once.
const SHARED_FLAG_THRESHOLD: usize = 6;

pub fn render_page() -> String {
    let mut page = page_header(
        "`crates/process/settings` and `operator/src/settings`",
        "Commands",
        "Every node flag can also be set with an environment variable; the flag takes precedence. \
         Separate multiple values with commas. Sizes accept the units KiB, MiB,\nGiB and TiB. \
         `--help` and `--version` work with every command. On Kubernetes, use the [kubectl \
         plugin](../operations/kubectl.md).",
    );
    let (program, operator) = (settings::Cli::command(), operator::Cli::command());
    let mut commands = Vec::new();
    for program in [&program, &operator] {
        collect_commands(program, program.get_name().to_owned(), &mut commands);
    }
    commands.sort_by(|(a, _), (b, _)| a.cmp(b));
    let rows: Vec<Vec<Vec<String>>> = commands
        .iter()
        .map(|(_, command)| flag_table_rows(command))
        .collect();
    let is_shared = |row: &Vec<String>| {
        rows.iter().filter(|rows| rows.contains(row)).count() >= SHARED_FLAG_THRESHOLD
    };
    let (shared, own): (Vec<_>, Vec<_>) = rows
        .iter()
        .map(|rows| rows.iter().cloned().partition::<Vec<_>, _>(is_shared))
        .unzip();

    let list = commands
        .iter()
        .map(|(name, command)| vec![markdown_link_to_command(name), command_description(command)]);
    page += &markdown_table(&["command", "does"], &list.collect::<Vec<_>>());
    page += "\n## Common flags\n\nAll commands accept `--log-format`.\n";
    page += &markdown_table(&FLAG_TABLE_COLUMNS, &common_flag_rows(&program, &shared));
    for (n, (name, command)) in commands.iter().enumerate() {
        page += &format!("\n## {name}\n\n{}.\n", command_description(command));
        let first = own.iter().position(|rows| *rows == own[n]);
        match first.filter(|first| *first < n) {
            _ if own[n].is_empty() => {}
            Some(first) => {
                page += &format!(
                    "Accepts the same flags as {}.\n",
                    markdown_link_to_command(&commands[first].0)
                )
            }
            None => page += &markdown_table(&FLAG_TABLE_COLUMNS, &own[n]),
        }
        let shared = shared[n]
            .iter()
            .filter_map(|row| row[0].split([' ', '`']).nth(1));
        let shared: Vec<String> = shared.map(|name| format!("`{name}`")).collect();
        if !shared.is_empty() {
            let shared = shared.join(", ");
            page += &format!("\nAlso accepts these [common flags](#common-flags): {shared}.\n");
        }
    }

    use exit_code::{DONE, FAILED, UNREACHABLE, USAGE};
    let codes = [DONE, FAILED, USAGE, UNREACHABLE];
    let codes =
        codes.map(|(code, meaning, remedy)| vec![code.to_string(), meaning.into(), remedy.into()]);
    page += "\n## Exit codes\n";
    page += &markdown_table(&["code", "meaning", "what to do"], &codes);
    page
}

fn markdown_link_to_command(name: &str) -> String {
    format!("[`{name}`](#{})", name.replace(' ', "-"))
}

fn command_description(command: &Command) -> String {
    command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default()
}

/// Returns the table rows for flags that many commands share: `shared` without duplicates, plus the
/// global flags and `POSTROAD_LOG`, which has no flag.
fn common_flag_rows(program: &Command, shared: &[Vec<Vec<String>>]) -> Vec<Vec<String>> {
    let mut rows: Vec<Vec<String>> = shared.iter().flatten().cloned().collect();
    rows.extend(flag_table_rows(program));
    rows.push(vec![
        String::new(),
        "`POSTROAD_LOG`".into(),
        "`info` for nodes, otherwise `error`".into(),
        "Log level, optionally per module, such as `info,delivery=debug`".into(),
    ]);
    sort_rows_by_name(&mut rows);
    rows.dedup();
    rows
}

/// Recursively collects the runnable commands with their full names.
fn collect_commands<'a>(command: &'a Command, name: String, into: &mut Vec<(String, &'a Command)>) {
    for below in command.get_subcommands() {
        collect_commands(below, format!("{name} {}", below.get_name()), into);
    }
    if !command.is_subcommand_required_set() {
        into.push((name, command));
    }
}

/// Returns one row per visible argument, sorted by name.
fn flag_table_rows(command: &Command) -> Vec<Vec<String>> {
    let shown = command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set());
    let mut rows: Vec<Vec<String>> = shown.map(flag_table_row).collect();
    sort_rows_by_name(&mut rows);
    rows
}

fn flag_table_row(argument: &Arg) -> Vec<String> {
    let takes = argument.get_action().takes_values();
    let value = argument
        .get_value_names()
        .filter(|_| takes)
        .map(|names| names.join(" "));
    let names = [
        argument.get_long().map(|long| format!("--{long}")),
        argument.get_short().map(|short| format!("-{short}")),
    ];
    let mut names: Vec<String> = names.into_iter().flatten().collect();
    if names.is_empty() {
        names.push(value.clone().unwrap_or_default());
    } else if let Some(value) = value {
        names[0] += &format!(" {value}");
    }
    let names: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    let variable = argument
        .get_env()
        .map(|name| format!("`{}`", name.to_string_lossy()));

    let help = argument
        .get_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    // A computed default is documented at the end of the help text.
    let (mut meaning, documented_default) = match help.split_once(" [default: ") {
        Some((meaning, default)) => (
            meaning.to_owned(),
            Some(default.trim_end_matches(']').to_owned()),
        ),
        None => (help, None),
    };
    let fixed: Vec<String> = argument
        .get_default_values()
        .iter()
        .map(|value| format!("`{}`", value.to_string_lossy()))
        .collect();
    let default = match (documented_default, fixed.is_empty() || fixed == ["``"]) {
        (Some(documented_default), _) => documented_default,
        (None, false) => fixed.join(", "),
        (None, true) if argument.is_required_set() => "required".into(),
        (None, true) => String::new(),
    };
    if takes {
        for word in argument
            .get_possible_values()
            .iter()
            .filter(|word| !word.is_hide_set())
        {
            let help = word
                .get_help()
                .map(|help| format!(": {help}"))
                .unwrap_or_default();
            meaning += &format!("<br>`{}`{help}", word.get_name());
        }
    }
    vec![
        names.join(", "),
        variable.unwrap_or_default(),
        default,
        meaning,
    ]
}
