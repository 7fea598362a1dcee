//! Generates the SMTP replies reference from the server's reply table.

use message::Reply;
use message::code::REPLIES;

use super::{markdown_table, page_header};

pub fn render_page() -> String {
    let mut page = page_header(
        "`crates/mail/message/src/code.rs`",
        "SMTP replies",
        "What an edge node answers to its clients. 4yz: the client tries again later. 5yz: it gives up and tells the sender. 421 also ends the connection.\n\
         Replies to RCPT name the recipient before the text. The edge's log has a line with the cause for each refusal ([logs](../logs.md)). What other servers answer to Postroad: [replies of next hops](../next-hop-replies.md).\n\n\
         When the queue does not answer in time whether it has a message, the connection ends without a reply. The client sends the message again, and \
         it may arrive twice.",
    );
    let mut all: Vec<(Reply, &str, &str)> = REPLIES
        .iter()
        .map(|(reply, cause, remedy)| (reply(), *cause, *remedy))
        .collect();
    all.sort_by_key(|(reply, ..)| (reply.code, reply.enhanced));
    let codes = |reply: &Reply| match reply.enhanced {
        Some(enhanced) => format!("{} {enhanced}", reply.code),
        None => reply.code.to_string(),
    };
    let refuses = |reply: &Reply| reply.is_transient() || reply.is_permanent();
    let refusals = all.iter().filter(|(reply, ..)| refuses(reply));
    let refusals: Vec<Vec<String>> = refusals
        .map(|(reply, cause, remedy)| {
            let text = format!("`{}`", reply.text);
            vec![codes(reply), text, (*cause).into(), (*remedy).into()]
        })
        .collect();
    page += "\n## Refusals\n";
    page += &markdown_table(&["reply", "text", "cause", "what to do"], &refusals);
    let row = |code: &str, text: &str, to: &str| -> Vec<String> {
        vec![code.into(), format!("`{text}`"), to.into()]
    };
    let mut others = vec![
        row("220", "HOST ESMTP", "The connection"),
        row(
            "250",
            "HOST greets CLIENT (relay ID)",
            "EHLO and HELO; after EHLO a line for each extension",
        ),
    ];
    let accepted = all.iter().filter(|(reply, ..)| !refuses(reply));
    others.extend(accepted.map(|(reply, to, _)| row(&codes(reply), &reply.text, to)));
    let data = Reply::start_mail_input();
    others.push(row(&codes(&data), &data.text, "DATA"));
    others.sort();
    page += "\n## Other replies\n";
    page += &markdown_table(&["reply", "text", "answers"], &others);
    page
}
