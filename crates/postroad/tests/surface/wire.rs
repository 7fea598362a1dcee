//! Extracts the wire-relevant parts of a `.proto` file: field numbers and types, enum value numbers
//! and RPC names.

use std::collections::BTreeSet;

/// Adds `Message: LABEL TYPE = NUMBER`, `Enum: WORD = NUMBER` or `rpc Service.Call` to `into` for
/// each field, enum value and RPC in the `.proto` source `text`.
pub fn collect_wire_definitions(text: &str, into: &mut BTreeSet<String>) {
    // Stack of the `.proto` blocks (message, enum, service, oneof) that enclose the current line,
    // as keyword and name.
    let mut open: Vec<(&str, &str)> = Vec::new();
    for line in text.lines() {
        let code = line.split("//").next().unwrap_or_default();
        let words: Vec<&str> = code
            .split(|c: char| c.is_whitespace() || "{};()[]".contains(c))
            .filter(|word| !word.is_empty())
            .collect();
        let inside = open.iter().rev().find(|(keyword, _)| *keyword != "oneof");
        match (inside, &words[..]) {
            (
                _,
                [
                    keyword @ ("message" | "enum" | "service" | "oneof"),
                    name,
                    ..,
                ],
            ) => {
                open.push((keyword, name));
            }
            (Some(("service", service)), ["rpc", call, ..]) => {
                into.insert(format!("rpc {service}.{call}"));
            }
            (Some(("enum", name)), [word, "=", number, ..]) => {
                into.insert(format!("{name}: {word} = {number}"));
            }
            (
                Some(("message", name)),
                [label @ ("repeated" | "optional"), kind, _, "=", number, ..],
            ) => {
                into.insert(format!("{name}: {label} {kind} = {number}"));
            }
            (Some(("message", name)), [kind, _, "=", number, ..]) => {
                into.insert(format!("{name}:  {kind} = {number}"));
            }
            _ => {}
        }
        let (opened, closed) = (code.matches('{').count(), code.matches('}').count());
        for _ in opened..closed {
            open.pop();
        }
        let whole = !words.is_empty() && opened > 0 && opened == closed;
        if whole && matches!(words[0], "message" | "enum" | "service" | "oneof") {
            open.pop();
        }
    }
}
