//! Parses MAIL and RCPT paths that are written like header addresses: `<Shop <a@b.example>>`.
//! Applications with a single sender setting put its whole value between the angle brackets.

/// Splits the argument of MAIL or RCPT into the address and the parameters. Drops display names,
/// comments and extra angle brackets.
///
/// Returns `None` if there is no address or a list of them: to pick one would lose the others. For
/// the same reason, the display name of a recipient may hold another address only in quotes.
pub(super) fn split_address_and_parameters(
    text: &str,
    is_recipient: bool,
) -> Option<(String, &str)> {
    let last_name_end = text.rfind(" <");
    let mut address = String::new();
    let mut name_with_at = None;
    let (mut brackets, mut comments) = (0_usize, 0_usize);
    let (mut quoted, mut escaped, mut closed) = (false, false, false);
    let (mut has_at, mut is_list) = (false, false);
    let mut end = text.len();
    for (at, c) in text.char_indices() {
        let in_comment = comments > 0;
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted || in_comment => escaped = true,
            '"' if !in_comment && !closed => quoted = !quoted,
            _ if quoted => {}
            '(' => comments += 1,
            ')' if in_comment => comments -= 1,
            _ if in_comment => {}
            '>' => (brackets, closed) = (brackets.checked_sub(1)?, true),
            ' ' if closed => {}
            _ if closed && text[..at].ends_with(' ') => {
                end = at;
                break;
            }
            _ if closed => return None,
            '<' if is_list => return None,
            '<' => {
                brackets += 1;
                let name = std::mem::take(&mut address);
                if has_at && is_recipient {
                    name_with_at.get_or_insert(name);
                }
                continue;
            }
            ' ' if brackets == 0 && last_name_end.is_none_or(|name_end| at > name_end) => {
                end = at;
                break;
            }
            '@' => has_at = true,
            ',' | ';' => is_list = has_at,
            _ => {}
        }
        if !closed && !in_comment && comments == 0 {
            address.push(c);
        }
    }
    let address = address.trim_ascii();
    if name_with_at.is_some_and(|name| !name.trim_ascii().eq_ignore_ascii_case(address)) {
        return None;
    }
    let is_bare = brackets == 0 && !address.is_empty();
    (comments == 0 && (closed || is_bare)).then(|| (address.to_owned(), &text[end..]))
}

#[cfg(test)]
mod tests {
    use message::{AddressError, Host};

    use crate::command::{Command, CommandError};

    fn parse_relayed_line(line: impl AsRef<[u8]>) -> Result<String, CommandError> {
        let ours = Host::parse("mx.example.org").unwrap();
        Command::parse_for_relay_client(line.as_ref(), &ours, false)
            .map(|command| command.to_string())
    }

    #[test]
    fn extracts_address_from_name_addr_forms() {
        for path in [
            "<a@b.example>",
            "a@b.example",
            "<Shop <a@b.example>>",
            "<Shop<a@b.example> >",
            "<Shop <a@b.example>",
            "<<a@b.example>>",
            "<<<a@b.example>>>",
            "< a@b.example >",
            "My Shop <a@b.example>",
            "<Shop, Inc. <a@b.example>>",
            "<\"Shop <c@d.example>, \\\"Inc\\\"\" <a@b.example>>",
            "<A@b.example <a@b.example>>",
            "<M\u{fc}ller <a@b.example>>",
            "<=?utf-8?q?M=C3=BCller?= <a@b.example>>",
            "<a@b.example (Shop (<c@d.example>))>",
            "<Shop <a@b.example> (orders)>",
            "<Shop <@c.example,@d.example:a@b.example>>",
        ] {
            for (command, parameter) in [
                ("MAIL FROM", ""),
                ("MAIL FROM", " SIZE=1"),
                ("RCPT TO", ""),
                ("RCPT TO", " ORCPT=rfc822;<e@f.example>"),
            ] {
                let expected = format!("{command}:<a@b.example>{parameter}");
                let parsed = parse_relayed_line(format!("{command}:{path}{parameter}"));
                assert_eq!(parsed, Ok(expected), "{path}");
            }
        }
        for (line, expected) in [
            (&b"MAIL FROM:<<>> AUTH=<>"[..], "MAIL FROM:<>"),
            (b"RCPT TO:<M\xfcller <a@b>>", "RCPT TO:<a@b>"),
            (b"RCPT TO:<X <\"a> (b\"@c>>", "RCPT TO:<\"a> (b\"@c>"),
        ] {
            assert_eq!(parse_relayed_line(line).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_list_or_an_incomplete_path_is_refused() {
        for path in [
            "",
            "(nobody)",
            "<a@b.example",
            "a@b.example>",
            "<a@b.example>SIZE=1",
            "<\"Shop <a@b.example>>",
            "<a@b.example, c@d.example>",
            "<a@b.example, C <c@d.example>>",
            "<A <a@b.example>, C <c@d.example>>",
            "<a@b.example> <c@d.example>",
            "<a@b.example> (x NOTIFY=NEVER",
        ] {
            assert!(
                parse_relayed_line(format!("MAIL FROM:{path}")).is_err(),
                "{path}"
            );
            assert!(
                parse_relayed_line(format!("RCPT TO:{path}")).is_err(),
                "{path}"
            );
        }
    }

    #[test]
    fn only_a_sender_may_have_another_address_as_its_name() {
        for path in ["<c@d.example <a@b.example>>", "c@d.example A <a@b.example>"] {
            let sender = parse_relayed_line(format!("MAIL FROM:{path}"));
            assert_eq!(sender.as_deref(), Ok("MAIL FROM:<a@b.example>"));
            let recipient = parse_relayed_line(format!("RCPT TO:{path}"));
            assert_eq!(recipient, Err(CommandError::BadArguments), "{path}");
        }
    }

    #[test]
    fn a_space_does_not_cut_a_recipient_short() {
        for path in ["<mary ann@b.example>", "mary ann@b.example"] {
            let parsed = parse_relayed_line(format!("RCPT TO:{path}"));
            assert_ne!(parsed.as_deref(), Ok("RCPT TO:<ann@b.example>"), "{path}");
        }
    }

    #[test]
    fn only_the_local_part_needs_smtputf8() {
        for command in ["MAIL FROM", "RCPT TO"] {
            let parsed = parse_relayed_line(format!("{command}:<a@B\u{fc}cher.example>"));
            assert_eq!(parsed, Ok(format!("{command}:<a@xn--bcher-kva.example>")));
        }
        let needed = CommandError::BadRecipient(AddressError::NotAscii);
        assert_eq!(
            parse_relayed_line("RCPT TO:<\u{fc}@b.example>"),
            Err(needed)
        );
    }
}
