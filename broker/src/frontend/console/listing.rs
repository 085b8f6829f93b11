//! Tables that are sorted and paged on the server, so that the order covers all pages and survives an update.

use std::cmp::Reverse;

use maud::{Markup, html};

use super::params::{Params, invalid};
use super::widgets::count;
use crate::model::Result;

const ROWS_PER_PAGE: usize = 50;
/// The fields that select the rows.
const SELECTION: [&str; 5] = ["namespace", "topic", "group", "user", "filter"];

/// The value by which a cell is sorted.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Number(Option<u64>),
    Text(String),
}

impl Key {
    pub(super) fn text(text: &str) -> Self {
        Self::Text(text.to_lowercase())
    }
}

impl From<u64> for Key {
    fn from(number: u64) -> Self {
        Self::Number(Some(number))
    }
}

/// Renders a page of `rows`, which can be sorted by the first `N` columns. A heading that starts with `#` belongs to
/// numbers, which are sorted in descending order first.
pub(super) fn listing<T, const N: usize>(
    params: &Params,
    headings: &[&str],
    mut rows: Vec<T>,
    keys: impl Fn(&T) -> [Key; N],
    render: impl Fn(&T) -> Markup,
) -> Result<Markup> {
    let (names, sort) =
        (Vec::from_iter(headings.iter().map(|heading| heading.trim_start_matches('#'))), params.text("sort"));
    let (sorted, is_descending) = (sort.trim_start_matches('-'), sort.starts_with('-'));
    match names[..N].iter().position(|name| *name == sorted) {
        Some(column) if is_descending => {
            rows.sort_by_cached_key(|row| Reverse(keys(row).into_iter().nth(column)))
        }
        Some(column) => rows.sort_by_cached_key(|row| keys(row).into_iter().nth(column)),
        None if sort.is_empty() => {}
        None => return Err(invalid("sort", &format!("one of {}", names[..N].join(", ")), sort)),
    }
    let heading = |(column, name): (usize, &&str)| {
        let (is_number, is_sorted) = (headings[column].starts_with('#'), *name == sorted);
        let descends_next = if is_sorted { !is_descending } else { is_number };
        let next = if descends_next { format!("-{name}") } else { (*name).to_owned() };
        let order = is_sorted.then_some(if is_descending { "descending" } else { "ascending" });
        html! {
            th.number[is_number] scope="col" aria-sort=[order] {
                @if column < N { a href=(params.link("", &SELECTION, &[("sort", &next)])) { (name) } } @else { (name) }
            }
        }
    };
    let (shown, pager) = paginate(params, &rows)?;
    Ok(html! {
        div.scroll {
            table {
                thead { tr { @for cell in names.iter().enumerate().map(heading) { (cell) } } }
                tbody { @for row in shown { (render(row)) } }
            }
        }
        (pager)
    })
}

/// Returns the rows of the page that the request asks for, and links to its neighbours.
pub(super) fn paginate<'a, T>(params: &Params, rows: &'a [T]) -> Result<(&'a [T], Markup)> {
    let pages = rows.len().div_ceil(ROWS_PER_PAGE).max(1);
    let page = params.number("page")?.unwrap_or(1_usize).clamp(1, pages);
    let (first, end) = ((page - 1) * ROWS_PER_PAGE, rows.len().min(page * ROWS_PER_PAGE));
    let link = |page: usize| {
        params.link("", &SELECTION, &[("sort", params.text("sort")), ("page", &page.to_string())])
    };
    let links = html! {
        @if pages > 1 {
            nav.pager aria-label="Pages" {
                span { (first + 1) " to " (end) " of " (count(rows.len() as u64)) }
                @if page > 1 { a.button href=(link(page - 1)) { "Previous" } }
                @if page < pages { a.button href=(link(page + 1)) { "Next" } }
            }
        }
    };
    Ok((&rows[first..end], links))
}
