//! Generates the pages of `docs/reference` from the tables and definitions that the programs use.

mod alerts;
mod commands;
mod conditions;
mod metrics;
mod replies;
mod resources;

use std::path::Path;

use anyhow::Result;

use crate::GeneratedFile;

/// Generates all pages of `docs/reference`.
pub fn generate_pages(root: &Path) -> Result<Vec<GeneratedFile>> {
    let page = |name: &str, text: String| GeneratedFile {
        path: Path::new("docs/reference").join(name),
        text,
    };
    Ok(vec![
        page("alerts.md", alerts::render_page(root)?),
        page("commands.md", commands::render_page()),
        page("conditions.md", conditions::render_page()?),
        page("metrics.md", metrics::render_page()),
        page("openapi.json", api::native::openapi_document().into()),
        page("replies.md", replies::render_page()),
        page("resources.md", resources::render_page()),
    ])
}

/// Returns the beginning of a reference page: a hidden comment that names the source file, the
/// title, and an introduction.
fn page_header(source: &str, title: &str, about: &str) -> String {
    format!("<!-- Written by `cargo run -p gen` from {source}. -->\n\n# {title}\n\n{about}\n")
}

/// Sorts rows by the name in their first cell.
fn sort_rows_by_name(rows: &mut [Vec<String>]) {
    rows.sort_by_cached_key(|row| {
        let name = row[0].trim_matches('`').to_owned();
        (name, row.clone())
    });
}

/// Renders a Markdown table, escaping pipes and replacing newlines in cells.
fn markdown_table(columns: &[&str], rows: &[Vec<String>]) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let head: Vec<String> = columns.iter().map(|name| (*name).to_owned()).collect();
    let mut text = format!("\n{}|{}\n", line(&head), "---|".repeat(columns.len()));
    for row in rows {
        let cells = row.iter().map(|cell| cell.trim().replace('\n', " "));
        let cells: Vec<String> = cells.map(|cell| cell.replace('|', "\\|")).collect();
        text += &line(&cells);
    }
    text
}
