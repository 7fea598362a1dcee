//! Splits a list that is already in memory into pages.

use maud::{Markup, html};
use web::FormParams;

/// Rows on one page.
pub const ROWS_PER_PAGE: usize = 50;

/// Returns the rows of the page selected by the query field `name`, and links to the adjacent
/// pages. `link` is the list's URL without that field.
pub fn paginate_rows<'a, T>(
    rows: &'a [T],
    params: &FormParams,
    name: &str,
    link: &str,
) -> (&'a [T], Markup) {
    let last = rows.len().div_ceil(ROWS_PER_PAGE).max(1);
    let requested = params.get(name).and_then(|text| text.parse::<usize>().ok());
    let page = requested.unwrap_or(1).clamp(1, last);
    let (start, end) = (
        (page - 1) * ROWS_PER_PAGE,
        rows.len().min(page * ROWS_PER_PAGE),
    );
    let separator = if link.contains('?') { '&' } else { '?' };
    let href = |page: usize| format!("{link}{separator}{name}={page}");
    let links = html! {
        @if last > 1 {
            div.toolbar {
                @if page > 1 { a.button href=(href(page - 1)) { "Previous" } }
                @if page < last { a.button href=(href(page + 1)) { "Next" } }
                span.muted { (start + 1) " to " (end) " of " (rows.len()) }
            }
        }
    };
    (&rows[start..end], links)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_page_number_gives_a_page() {
        let rows: Vec<usize> = (0..120).collect();
        for (query, first, length, link) in [
            ("", 0, 50, "page=2"),
            ("page=0", 0, 50, "page=2"),
            ("page=2", 50, 50, "page=3"),
            ("page=18446744073709551615", 100, 20, "page=2"),
        ] {
            let (shown, links) = paginate_rows(
                &rows,
                &FormParams::parse(query.as_bytes()),
                "page",
                "/a?b=c",
            );
            assert_eq!((shown[0], shown.len()), (first, length), "{query}");
            assert!(links.0.contains(&format!("/a?b=c&amp;{link}")), "{query}");
        }
        let (shown, links) = paginate_rows(&rows[..0], &FormParams::default(), "page", "/a");
        assert!(shown.is_empty() && links.0.is_empty());
    }
}
