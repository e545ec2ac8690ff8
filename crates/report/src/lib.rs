//! Writes reports as self-contained HTML pages and as Markdown. Imports no other farfork crate and does no I/O.
//!
//! A page has no scripts and loads nothing, so it opens from a file anywhere. All text is escaped in HTML.
#![forbid(unsafe_code)]

use std::ops::Range;

use maud::{DOCTYPE, Html, html};

/// A report that is built block by block, as HTML and as Markdown at the same time.
#[derive(Debug)]
pub struct Page {
    title: String,
    html: String,
    markdown: String,
}

impl Page {
    /// Starts a page whose title is also its first heading.
    pub fn new(title: &str) -> Self {
        Self { title: title.to_owned(), html: String::new(), markdown: format!("# {title}\n") }
    }

    /// Starts a section.
    pub fn heading(&mut self, text: &str) -> &mut Self {
        self.block(html! { h2 { (text) } }, &format!("## {text}"))
    }

    /// Adds a paragraph.
    pub fn text(&mut self, text: &str) -> &mut Self {
        self.block(html! { p { (text) } }, text)
    }

    /// Adds a paragraph that is highlighted as a failure.
    pub fn failure(&mut self, text: &str) -> &mut Self {
        self.block(html! { p.bad { (text) } }, &format!("**{text}**"))
    }

    /// Adds a table.
    pub fn table(&mut self, table: &Table) -> &mut Self {
        let cell = |column: usize, text: &str| {
            let class = if table.failure == Some(text) { Some("bad") } else { table.numeric.contains(&column).then_some("n") };
            html! { td class=[class] { (text) } }
        };
        let markup = html! {
            table {
                tr { @for (column, title) in table.header.iter().enumerate() { th.n[table.numeric.contains(&column)] { (title) } } }
                @for row in &table.rows { tr { @for (column, text) in row.iter().enumerate() { (cell(column, text)) } } }
            }
        };
        self.block(markup, table.markdown().trim_end())
    }

    /// Adds a custom block, which the caller provides as both HTML and Markdown. The HTML may use the classes of `style.css`.
    pub fn block(&mut self, html: Html, markdown: &str) -> &mut Self {
        self.html += &html.into_string();
        self.markdown.extend(["\n", markdown, "\n"]);
        self
    }

    /// Returns the complete HTML document.
    pub fn html(&self) -> String {
        let document = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width";
                    title { (self.title) }
                    style { (Html::from_already_escaped_const(include_str!("style.css"))) }
                }
                body { h1 { (self.title) } (Html::from_already_escaped(self.html.clone())) }
            }
        };
        document.into_string()
    }

    /// Returns the Markdown document.
    pub fn markdown(&self) -> &str {
        &self.markdown
    }
}

/// A table of text cells.
#[derive(Debug)]
pub struct Table {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
    numeric: Range<usize>,
    failure: Option<&'static str>,
}

impl Table {
    /// Creates a table. The `numeric` columns are right-aligned in HTML.
    pub fn new(header: &[&str], numeric: Range<usize>, rows: impl IntoIterator<Item = impl Into<Vec<String>>>) -> Self {
        let header = header.iter().map(|title| (*title).to_owned()).collect();
        Self { header, rows: rows.into_iter().map(Into::into).collect(), numeric, failure: None }
    }

    /// Highlights the cells that hold exactly this text as failures.
    pub fn with_failure(self, text: &'static str) -> Self {
        Self { failure: Some(text), ..self }
    }

    /// Returns the table as Markdown, with a final newline.
    pub fn markdown(&self) -> String {
        let line = |cells: &Vec<String>| {
            let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|").replace('\n', " ")).collect();
            format!("| {} |\n", cells.join(" | "))
        };
        let rows: String = self.rows.iter().map(line).collect();
        format!("{}|{}\n{rows}", line(&self.header), "---|".repeat(self.header.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_cells_are_escaped_in_both_formats() {
        let rows = [["a|b <i>", "1.50 ms", "NO"].map(str::to_owned)];
        let mut page = Page::new("title");
        page.table(&Table::new(&["what", "p50", "met"], 1..2, rows).with_failure("NO"));
        let html = page.html();
        assert!(html.contains(r#"<td>a|b &lt;i&gt;</td><td class="n">1.50 ms</td><td class="bad">NO</td>"#), "{html}");
        assert_eq!(page.markdown(), "# title\n\n| what | p50 | met |\n|---|---|---|\n| a\\|b <i> | 1.50 ms | NO |\n");
    }
}
