//! The layout of `--help`: commands grouped by task, examples, and no rare flags in `-h`.
//!
//! Only the parser in `main` uses it. Man pages, completions and the reference are generated from
//! the plain definition, and list everything.

use clap::{Args, Command, Id};
use settings::Connection;

/// Help headings with their commands. Unknown names are skipped, and unlisted commands go under
/// [`UNGROUPED_HEADING`].
const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    (
        "Get started",
        &["dev", "init", "import", "up", "send", "sendmail", "console"],
    ),
    ("Monitor mail", &["status", "log", "trace", "why", "report"]),
    (
        "Control delivery",
        &[
            "queue",
            "pause",
            "resume",
            "warm-up",
            "suppress",
            "reputation",
            "webhook",
        ],
    ),
    (
        "Configure",
        &["check", "apply", "get", "config", "account", "dkim", "dns"],
    ),
    (
        "Run a cluster",
        &["edge", "delivery", "inbox", "members", "pki", "upgrade"],
    ),
    ("Maintain", &["doctor", "backup", "restore", "bundle"]),
];
const UNGROUPED_HEADING: &str = "Other";

/// Example commands for `--help`, each as its arguments and a description.
type HelpExamples = &'static [(&'static str, &'static str)];

const EXAMPLES: HelpExamples = &[
    ("dev", "Catch mail and show it in a browser"),
    ("up -f relay", "Run a relay configured in ./relay"),
    ("log --follow", "Watch mail events live"),
    ("why example.com", "See why mail to a domain is waiting"),
    ("doctor example.com", "Check a domain's DNS records"),
];
const PLUGIN_EXAMPLES: HelpExamples = &[
    ("status -n mail", "Show relay status in namespace mail"),
    ("console -n mail", "Serve the web console"),
    ("log --follow -n mail", "Watch mail events live"),
    (
        "why example.com -n mail",
        "See why mail to a domain is waiting",
    ),
];

const NODE_COMMANDS: &[&str] = &["up", "edge", "delivery", "queue"];
/// Flags of the [`NODE_COMMANDS`] that `--help` shows and `-h` does not.
const LONG_HELP_ONLY_FLAGS: &[&str] = &[
    "advertise",
    "advertise-client",
    "client-address",
    "clients-hidden",
    "disk-bytes-per-second",
    "federated-token-file",
    "initial-cluster-state",
    "ipv4-only",
    "log-addresses",
    "machine",
    "no-starttls",
    "own-addresses",
    "own-names",
    "pool",
    "proxy-trusted-networks",
    "replicas",
    "resolver",
    "retain-log-bytes",
    "retain-log-seconds",
    "segment-bytes",
    "shards",
    "tls-ca",
    "tls-default",
    "tls-may-wait",
];

/// Lays out the help of the program or of the kubectl plugin. Parsing does not change.
pub fn apply_help_layout(program: Command, is_plugin: bool) -> Command {
    let (name, examples) = if is_plugin {
        ("kubectl postroad", PLUGIN_EXAMPLES)
    } else {
        ("postroad", EXAMPLES)
    };
    let style = *program.get_styles().get_header();
    let heading = |text: &str| format!("{style}{text}:{style:#}\n");

    let names = program.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or(0);
    let mut commands = String::new();
    for (title, members) in group_subcommands(&program) {
        commands += &heading(title);
        for member in members {
            let about = member.get_about().map(ToString::to_string);
            let (word, about) = (member.get_name(), about.unwrap_or_default());
            commands += &format!("  {word:width$}  {about}\n");
        }
        commands.push('\n');
    }

    let lengths = examples.iter().map(|(arguments, _)| arguments.len());
    let width = lengths.max().unwrap_or(0);
    let mut footer = heading("Examples");
    for (arguments, purpose) in examples {
        footer += &format!("  {name} {arguments:width$}  # {purpose}\n");
    }
    footer +=
        &format!("\nRun `{name} COMMAND -h` for the common flags, or `--help` for all flags.");

    // clap cannot group subcommands, so the list is passed as the text of `{before-help}`.
    let template = [
        "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}",
        heading("Options").as_str(),
        "{options}{after-help}",
    ]
    .concat();
    program
        .help_template(template)
        .before_help(commands.trim_end().to_owned())
        .after_help(footer)
        .mut_subcommands(|command| {
            let is_node = NODE_COMMANDS.contains(&command.get_name());
            hide_rare_flags(command, is_node)
        })
}

/// The visible commands under their headings, without empty groups.
fn group_subcommands(program: &Command) -> Vec<(&'static str, Vec<&Command>)> {
    let visible = program
        .get_subcommands()
        .filter(|command| !command.is_hide_set());
    let mut rest: Vec<&Command> = visible.collect();
    let mut groups = Vec::new();
    for &(title, names) in COMMAND_GROUPS {
        let mut members = Vec::new();
        for &name in names {
            if let Some(index) = rest.iter().position(|command| command.get_name() == name) {
                members.push(rest.remove(index));
            }
        }
        groups.push((title, members));
    }
    groups.push((UNGROUPED_HEADING, rest));
    groups.retain(|(_, members)| !members.is_empty());
    groups
}

/// Removes the [`Connection`] flags from `-h` at every level, and the [`LONG_HELP_ONLY_FLAGS`] of a
/// node.
fn hide_rare_flags(command: Command, is_node: bool) -> Command {
    let connection: Vec<Id> = command
        .get_groups()
        .filter(|group| Some(group.get_id()) == Connection::group_id().as_ref())
        .flat_map(|group| group.get_args().cloned())
        .collect();
    command
        .mut_args(|flag| {
            let is_rare = is_node
                && flag
                    .get_long()
                    .is_some_and(|long| LONG_HELP_ONLY_FLAGS.contains(&long));
            if !flag.is_required_set() && (is_rare || connection.contains(flag.get_id())) {
                flag.hide_short_help(true)
            } else {
                flag
            }
        })
        .mut_subcommands(|below| hide_rare_flags(below, false))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use commands::Plugin;
    use settings::Cli;

    use super::*;

    fn help_output_for(line: &str) -> String {
        let program = apply_help_layout(Cli::command(), false);
        let error = program.try_get_matches_from(line.split(' ')).unwrap_err();
        assert_eq!(error.kind(), clap::error::ErrorKind::DisplayHelp);
        error.to_string()
    }

    #[test]
    fn every_visible_command_is_listed_once() {
        for (program, is_plugin) in [(Cli::command(), false), (Plugin::cli_definition(), true)] {
            let text = apply_help_layout(program.clone(), is_plugin)
                .render_help()
                .to_string();
            let (list, _) = text.split_once("\nOptions:").unwrap();
            for command in program.get_subcommands() {
                let start = format!("\n  {} ", command.get_name());
                let expected = usize::from(!command.is_hide_set());
                assert_eq!(list.matches(&start).count(), expected, "{start}");
            }
        }
    }

    #[test]
    fn ungrouped_commands_go_under_other_and_empty_groups_are_left_out() {
        let program = Command::new("test")
            .subcommand(Command::new("new"))
            .subcommand(Command::new("dev"))
            .subcommand(Command::new("log").hide(true));
        let found: Vec<_> = group_subcommands(&program)
            .into_iter()
            .map(|(title, members)| (title, members[0].get_name()))
            .collect();
        assert_eq!(found, [("Get started", "dev"), (UNGROUPED_HEADING, "new")]);
    }

    #[test]
    fn every_example_parses() {
        for (program, examples) in [
            (Cli::command(), EXAMPLES),
            (Plugin::cli_definition(), PLUGIN_EXAMPLES),
        ] {
            for (arguments, _) in examples {
                let words = std::iter::once("postroad").chain(arguments.split(' '));
                if let Err(error) = program.clone().try_get_matches_from(words) {
                    panic!("{arguments}: {error}");
                }
            }
        }
    }

    #[test]
    fn rare_flags_are_only_in_the_long_help() {
        for (command, rare, common) in [
            ("up", "--segment-bytes <", "--data <"),
            ("edge", "--tls-default <", "--queue <"),
            ("queue list", "--pki <", "--limit <"),
        ] {
            let short = help_output_for(&format!("postroad {command} -h"));
            assert!(short.contains(common) && !short.contains(rare), "{short}");
            assert!(help_output_for(&format!("postroad {command} --help")).contains(rare));
        }
    }

    #[test]
    fn every_rare_flag_exists() {
        let program = Cli::command();
        let nodes = NODE_COMMANDS
            .iter()
            .map(|name| program.find_subcommand(name).unwrap());
        let flags = nodes.flat_map(Command::get_arguments);
        let flags: Vec<&str> = flags.filter_map(clap::Arg::get_long).collect();
        for rare in LONG_HELP_ONLY_FLAGS {
            assert!(flags.contains(rare), "{rare}");
        }
    }
}
