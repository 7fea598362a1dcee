//! The `postroad` program. It runs one role, all roles in one process (`up`), or an administration
//! command.
//!
//! ```text
//! up.rs               runs all roles in one process
//! dev/                `up` with an inbox as the only next hop
//! queue_config.rs     passes retry times and other settings to a queue node
//! role.rs             edge, queue and delivery tasks, with readiness and shutdown handles
//! shutdown.rs         runs the roles and shuts them down in order
//! telemetry.rs        logging, metrics, traces and the panic hook
//! health.rs           serves readiness and metrics over HTTP
//! threads.rs          Tokio runtime setup
//! exit_code.rs        exit codes
//! console_command.rs  serves the web console
//! inbox_command.rs    the server for `delivery.catch`
//! inbox_smtp.rs       receives mail for that server and for `dev`
//! help.rs             the layout of `--help`
//! manuals.rs          shell completions and man pages
//! ```

// Replaces the standard `print!` family of macros.
#[macro_use]
extern crate terminal;

use std::borrow::Cow;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches};

mod console_command;
mod describe;
mod dev;
mod exit_code;
mod health;
mod help;
mod inbox_command;
mod inbox_smtp;
mod manuals;
mod queue_config;
mod role;
mod shutdown;
mod telemetry;
mod threads;
mod up;

use commands::Plugin;
use data_dir::permissions::set_private_umask;
use settings::{Cli, Command, Queue};
use terminal::Failure;
use terminal::out::flush_stdout;

/// The version and the commit, set by `build.rs`.
const VERSION: &str = env!("POSTROAD_VERSION");

// Use mimalloc: with many short-lived buffers on many threads, the system allocator is slower and
// retains more memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    set_private_umask();
    if let Some(code) = sendmail::run_if_selected() {
        return code;
    }
    let (cli, plugin) = parse_command_line().unwrap_or_else(|error| exit_with_usage_error(&error));
    telemetry::init_logging(&cli.logs, &cli.command);
    #[cfg(target_os = "linux")]
    if cli.command.runs_a_node() {
        // The allocator repeatedly releases and reacquires memory, and with huge pages each
        // acquisition zeroes 2 MiB. Disabling them measured 4 % less CPU per message and 70 MiB
        // less memory. Failure is harmless.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    let is_queue_node = matches!(&cli.command, Command::Queue(queue) if queue.command.is_none());
    let outcome = match threads::build_runtime(is_queue_node) {
        Ok(runtime) => {
            let is_node = cli.command.runs_a_node();
            let traces = telemetry::start_traces(&cli.command);
            let command = Box::pin(run(cli.command));
            let outcome = match plugin {
                Some(plugin) => runtime.block_on(plugin.run(command)),
                None => runtime.block_on(command),
            };
            if let Some(traces) = traces {
                traces.flush_and_stop();
            }
            // Nothing depends on a node's standard output, so ignore write errors for nodes.
            let outcome = outcome.and_then(|()| {
                flush_stdout().or_else(|lost| if is_node { Ok(()) } else { Err(lost) })
            });
            // After an orderly shutdown, the remaining tasks have nothing important to finish.
            runtime.shutdown_background();
            outcome
        }
        Err(error) => Err(Failure::Failed(format!("cannot start threads: {error}"))),
    };
    match outcome {
        Ok(()) => ExitCode::from(exit_code::DONE.0),
        Err(failure) => {
            // Redact private keys, because errors quote invalid input, and a setting or file may
            // contain a misplaced key.
            eprintln!("postroad: {}", keys::redact_keys(&failure.to_string()));
            let (code, ..) = match failure {
                Failure::Failed(_) | Failure::Forbidden(_) => exit_code::FAILED,
                Failure::Usage(_) => exit_code::USAGE,
                Failure::Unreachable(_) => exit_code::UNREACHABLE,
            };
            ExitCode::from(code)
        }
    }
}

/// Parses the command line. When invoked as `kubectl-postroad`, the program is a kubectl plugin
/// with the same commands.
fn parse_command_line() -> Result<(Cli, Option<Plugin>), clap::Error> {
    let program_path = std::env::args_os().next();
    let program_path = program_path.as_deref().map(std::path::Path::new);
    let name = program_path.and_then(|path| path.file_stem());
    let is_plugin = name.is_some_and(|name| name == commands::PLUGIN_PROGRAM_NAME);
    let command = if is_plugin {
        Plugin::cli_definition
    } else {
        Cli::command
    };
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let arranged = || help::apply_help_layout(command().version(VERSION), is_plugin);
    let matches = parse(arranged, &arguments)?;
    let plugin = is_plugin.then(|| Plugin::new(&matches)).transpose()?;
    Ok((Cli::from_arg_matches(&matches)?, plugin))
}

/// Parses the arguments, ignoring the queue node's environment variables if a `queue` subcommand is
/// given.
///
/// `queue` is both a node and the parent of subcommands, and clap validates a parent's variables
/// even if a subcommand runs. Those variables may be meant for another role, like a list in
/// `POSTROAD_LISTEN`.
fn parse(
    command: impl Fn() -> clap::Command,
    arguments: &[OsString],
) -> Result<ArgMatches, clap::Error> {
    command().try_get_matches_from(arguments).or_else(|error| {
        let without_variables = |queue: clap::Command| queue.mut_args(|flag| flag.env(None));
        let command = command().mut_subcommand("queue", without_variables);
        let has_subcommand = |matches: &ArgMatches| {
            let queue = matches.subcommand_matches("queue");
            queue.is_some_and(|queue| queue.subcommand().is_some())
        };
        let matches = command.try_get_matches_from(arguments).ok();
        matches.filter(has_subcommand).ok_or(error)
    })
}

/// Prints a command line error and exits. Redacts private keys, because one may have been passed
/// instead of its file name.
fn exit_with_usage_error(error: &clap::Error) -> ! {
    match keys::redact_keys(&error.to_string()) {
        Cow::Borrowed(_) => error.exit(),
        Cow::Owned(text) => {
            eprint!("{text}");
            std::process::exit(error.exit_code())
        }
    }
}

async fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Dev(settings) => dev::run(settings).await,
        Command::Up(settings) => up::run(settings).await,
        Command::Init(settings) => commands::init(&settings),
        Command::Import(command) => commands::import(command),
        Command::Edge(settings) => role::run_edge(settings).await,
        Command::Delivery(settings) => role::run_delivery(settings).await,
        Command::Inbox(settings) => inbox_command::run(settings).await,
        Command::Queue(queue) => {
            let Queue { node, command } = *queue;
            match command {
                None => role::run_queue(node).await,
                Some(command) => commands::queue(command).await,
            }
        }
        Command::Status(settings) => commands::status(settings).await,
        Command::Console(settings) => console_command::run(settings).await,
        Command::Trace(settings) => commands::trace(settings).await,
        Command::Log(settings) => commands::log(settings).await,
        Command::Report(settings) => commands::report(settings).await,
        Command::WarmUp(settings) => commands::warm_up(settings).await,
        Command::Why(settings) => commands::why(settings).await,
        Command::Pause(settings) => commands::pause(settings).await,
        Command::Resume(settings) => commands::resume(settings).await,
        Command::Members(command) => commands::members(command).await,
        Command::Upgrade(settings) => commands::upgrade(settings).await,
        Command::Suppress(command) => commands::suppress(command).await,
        Command::Reputation(command) => commands::reputation(command).await,
        Command::Backup(settings) => commands::backup(settings, VERSION).await,
        Command::Restore(settings) => commands::restore(settings).await,
        Command::Sink(command) => commands::sink(command).await,
        Command::Send(settings) => commands::send(settings).await,
        // `sendmail::run_if_selected` has handled the command unless a flag precedes it.
        Command::Sendmail(_) => Err(Failure::usage("`sendmail` must be the first argument")),
        Command::Account(command) => commands::account(command).await,
        Command::Dkim(command) => commands::dkim(command),
        Command::Apply(settings) => commands::apply(settings).await,
        Command::Get(settings) => commands::get(settings).await,
        Command::Config(command) => commands::config(command).await,
        Command::Dns(settings) => commands::dns(settings).await,
        Command::Doctor(settings) => commands::doctor(settings).await,
        Command::Bundle(settings) => commands::bundle(settings, VERSION).await,
        Command::Check(settings) => commands::check(settings),
        Command::Pki(command) => commands::pki(command),
        Command::Completions { shell } => {
            manuals::print_completions(shell);
            Ok(())
        }
        Command::ManPages { directory } => manuals::write_man_pages(&directory),
    }
}
