//! Follows the statements in a dump of `pg_dump`, and selects the rows of one table.
//!
//! The rows of each table follow a statement `COPY table (columns) FROM stdin;`. As in a query, a table includes its
//! **children**: its partitions and the tables that inherit from it, at any depth. The dump has their rows under their
//! own names, and only its schema links them to the table.
//!
//! A dump of `pg_dumpall` has several databases, whose tables can have the same names.

use super::quoted_names;
use anyhow::bail;
use std::collections::{BTreeMap, BTreeSet};

/// A message names at most so many tables.
const LISTED_TABLES: usize = 100;

/// What follows a line of the dump.
pub(super) enum Next {
    Statements,
    OtherRows,
    /// Rows of the selected table or of a child, with these columns.
    SelectedRows(Vec<String>),
}

/// What the statements so far have declared. In a dump of `pg_dumpall`, each name begins with its database.
#[derive(Default)]
pub(super) struct Dump {
    /// The value of `--table`. Even a dump of one table needs it, because a second table would appear only after the
    /// first was imported. For the same reason, a table of `pg_dumpall` needs the name of its database.
    wanted: Option<String>,
    /// The full name of that table, once a statement has named it.
    selected: Option<String>,
    /// The name in the last `\connect`, or empty.
    database: String,
    /// Whether the input is from `pg_dumpall`.
    has_databases: bool,
    /// Whether another dump or database has begun since the first selected rows.
    has_left_dump: bool,
    /// The table of the last `CREATE TABLE`. `None` in a dump without its schema.
    created: Option<String>,
    /// The parents of each child.
    parents: BTreeMap<String, Vec<String>>,
    /// The children that are partitions.
    partitions: BTreeSet<String>,
    /// The columns of each table whose rows have begun.
    copied: BTreeMap<String, Vec<String>>,
}

impl Dump {
    pub(super) fn new(wanted: Option<String>) -> Self {
        Dump { wanted, ..Dump::default() }
    }

    /// Takes a line outside the rows.
    pub(super) fn read(&mut self, line: &[u8]) -> anyhow::Result<Next> {
        let line = String::from_utf8_lossy(line);
        if let Some(words) = copy_statement(&line).map(words)
            && let [table, columns @ ..] = &words[..]
        {
            return self.begin_rows(table, columns);
        }
        if let Some(database) = parse_connect(&line) {
            self.has_left_dump |= database != self.database;
            database.clone_into(&mut self.database);
        }
        self.has_left_dump |= line == "-- PostgreSQL database dump";
        self.has_databases |= line == "-- PostgreSQL database cluster dump";
        if ["CREATE ", "ALTER TABLE ", "INHERITS "].iter().any(|start| line.starts_with(start)) {
            self.read_schema(&line);
        }
        Ok(Next::Statements)
    }

    fn begin_rows(&mut self, table: &str, columns: &[String]) -> anyhow::Result<Next> {
        let table = self.full_name(table);
        let is_selected = self.is_selected(&table);
        if is_selected && self.has_left_dump {
            if self.copied.keys().any(|earlier| self.is_selected(earlier)) {
                bail!("another database has a table of this name; dump only one database");
            }
            self.has_left_dump = false;
        }
        self.copied.insert(table, columns.to_vec());
        Ok(if is_selected { Next::SelectedRows(columns.to_vec()) } else { Next::OtherRows })
    }

    fn read_schema(&mut self, line: &str) {
        let words = words(line);
        let is_noise = |word: &&str| matches!(*word, "ONLY" | "UNLOGGED" | "FOREIGN");
        match &Vec::from_iter(words.iter().map(String::as_str).filter(|word| !is_noise(word)))[..] {
            ["CREATE", "TABLE", child, "PARTITION", "OF", parent, ..]
            | ["ALTER", "TABLE", parent, "ATTACH", "PARTITION", child, ..] => {
                let child = self.full_name(child);
                self.link(child.clone(), parent);
                self.partitions.insert(child);
            }
            ["CREATE", "TABLE", table, ..] => self.created = Some(self.full_name(table)),
            ["INHERITS", parents @ ..] => {
                let Some(child) = self.created.clone() else { return };
                for parent in parents {
                    self.link(child.clone(), parent);
                }
            }
            _ => {}
        }
    }

    fn link(&mut self, child: String, parent: &str) {
        let parent = self.full_name(parent);
        self.parents.entry(child).or_default().push(parent);
    }

    /// Returns the full name of a table, and selects the table if it is the wanted one.
    fn full_name(&mut self, table: &str) -> String {
        let database = if self.has_databases { format!("{}.", self.database) } else { String::new() };
        let full_name = format!("{database}{table}");
        let wanted = self.wanted.as_deref().and_then(|name| name.strip_prefix(&database));
        if wanted.is_some_and(|name| table == name || table.strip_prefix("public.") == Some(name)) {
            self.selected.get_or_insert_with(|| full_name.clone());
        }
        full_name
    }

    /// Returns whether a table is the selected one, or its child.
    fn is_selected(&self, table: &str) -> bool {
        let mut seen = BTreeSet::new();
        let mut unvisited = vec![table];
        while let Some(table) = unvisited.pop() {
            if seen.insert(table) {
                unvisited.extend(self.parents.get(table).into_iter().flatten().map(String::as_str));
            }
        }
        self.selected.as_deref().is_some_and(|selected| seen.contains(selected))
    }

    /// Explains why the whole dump has no selected rows.
    pub(super) fn why_no_rows(&self) -> String {
        if self.copied.is_empty() {
            return "the input has no statement `COPY ... FROM stdin;`; dump the data with pg_dump, without --inserts"
                .into();
        }
        if let Some(table) = &self.selected {
            return format!("the dump has no statement `COPY` for {table:?}; dump its data too");
        }
        let tables = BTreeSet::from_iter(self.copied.keys().chain(self.parents.values().flatten()));
        format!("it is a dump of PostgreSQL; set --table to one of {}", listed(tables))
    }

    /// Names the children whose rows the import may lack, after the end of the dump.
    pub(super) fn warning(&self) -> Option<String> {
        let selected = self.selected.as_ref()?;
        let own_columns = self.copied.get(selected);
        if self.created.is_none()
            && let Some(columns) = own_columns
        {
            // A child has all columns of its parent.
            let may_inherit = |(table, others): &(&String, &Vec<String>)| {
                *table != selected && columns.iter().all(|column| others.contains(column))
            };
            let tables = listed(self.copied.iter().filter(may_inherit).map(|(table, _)| table));
            let why = "the dump has no schema; if these tables inherit from the table, import them too";
            return (!tables.is_empty()).then(|| format!("{why}: {tables}"));
        }

        // A partitioned table has rows only if the dump loads its partitions through it.
        let parents = BTreeSet::from_iter(self.parents.values().flatten());
        let has_rows =
            |child: &str| self.copied.contains_key(child) || (own_columns.is_some() && self.partitions.contains(child));
        let is_missing = |child: &&String| !parents.contains(child) && !has_rows(child) && self.is_selected(child);
        let tables = listed(self.parents.keys().filter(is_missing));
        (!tables.is_empty()).then(|| format!("the dump lacks the rows of {tables}, which belong to the table"))
    }
}

fn listed<'a>(tables: impl IntoIterator<Item = &'a String>) -> String {
    quoted_names(tables.into_iter().take(LISTED_TABLES))
}

/// Returns whether the first bytes of the input show a dump. Its comment or statement precedes every tab.
pub(super) fn is_dump(start: &[u8]) -> bool {
    let start = String::from_utf8_lossy(start);
    let mut lines = start.lines().take_while(|line| !line.contains('\t'));
    lines.any(|line| line.starts_with("-- PostgreSQL database") || copy_statement(line.trim_ascii()).is_some())
}

/// Returns the table and the columns of a statement `COPY`.
fn copy_statement(line: &str) -> Option<&str> {
    let text = line.strip_prefix("COPY ")?;
    text.strip_suffix(" FROM stdin;").or(text.strip_suffix(" FROM STDIN;"))
}

/// Splits a statement into its keywords and names, and removes the quotes from the names.
fn words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut is_quoted = false;
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '"' if !is_quoted || letters.next_if_eq(&'"').is_none() => is_quoted = !is_quoted,
            '(' | ')' | ',' | ';' | ' ' if !is_quoted => words.push(std::mem::take(&mut word)),
            _ => word.push(letter),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

/// Returns the database of a line `\connect name`. An unusual name has the form `-reuse-previous=on "dbname='name'"`.
fn parse_connect(line: &str) -> Option<&str> {
    let text = line.strip_prefix(r"\connect ")?;
    Some(text.split_once("dbname=").map_or(text, |(_, name)| name).trim_matches(['"', '\'']))
}

#[cfg(test)]
mod tests {
    use crate::records::tests::{describe, keyed};
    use crate::records::{Layout, RecordReader};

    const SCHEMA: &str = "CREATE TABLE public.sale (\n    id integer\n);\n";
    const CHILD: &str = "CREATE TABLE public.old (\n)\nINHERITS (public.sale);\n";
    const PARTITION: &str = "ALTER TABLE ONLY public.sale ATTACH PARTITION public.old DEFAULT;\n";
    const OWN_ROWS: &str = "COPY public.sale (id) FROM stdin;\n1\n\\.\n";

    fn table(name: &str) -> Layout {
        Layout { table: Some(name.into()), ..keyed("<id>") }
    }

    #[test]
    fn a_table_includes_the_tables_that_inherit_from_it() {
        let text = "CREATE TABLE public.\"A b\" (\n    v text\n)\nINHERITS (public.other, public.sale);\n\
                    CREATE UNLOGGED TABLE x.deep (\n)\nINHERITS (public.\"A b\");\n\
                    COPY public.\"A b\" (v, id) FROM stdin;\na\t1\n\\.\nCOPY public.other (id) FROM stdin;\n9\n\\.\n\
                    COPY public.sale (id) FROM stdin;\n2\n\\.\nCOPY x.deep (id, v) FROM stdin;\n3\tc\n\\.\n";
        let rows = [r#"1 = {"v":"a","id":"1"}"#, r#"2 = {"id":"2"}"#, r#"3 = {"id":"3","v":"c"}"#];
        assert_eq!(describe(text, None, table("sale")), rows);
        assert_eq!(describe(text, None, table("A b")), [rows[0], rows[2]]);

        let by_position = describe(text, None, Layout { table: Some("sale".into()), ..keyed("<1>") });
        assert!(by_position.len() == 2 && by_position[1].contains("other columns"), "{by_position:?}");
    }

    #[test]
    fn a_table_includes_its_partitions() {
        let text = "CREATE TABLE public.b PARTITION OF public.sale\nFOR VALUES IN (2);\n\
                    ALTER TABLE ONLY public.year ATTACH PARTITION public.a FOR VALUES FROM (0) TO (2);\n\
                    ALTER TABLE ONLY public.sale ATTACH PARTITION public.year DEFAULT;\n\
                    -- PostgreSQL database dump\n\
                    COPY public.a (id) FROM stdin;\n1\n\\.\nCOPY public.b (id) FROM stdin;\n2\n\\.\n";
        assert_eq!(describe(text, None, table("sale")), [r#"1 = {"id":"1"}"#, r#"2 = {"id":"2"}"#]);
        assert!(describe(text, None, table("sales"))[0].contains(r#""public.sale""#));
    }

    #[test]
    fn a_warning_names_the_children_whose_rows_may_be_missing() {
        let child_rows = "COPY public.old (id, v) FROM stdin;\n2\tb\n\\.\n";
        for (parts, expected) in [
            (&[SCHEMA, CHILD, OWN_ROWS][..], Some(r#"lacks the rows of "public.old""#)),
            (&[OWN_ROWS, child_rows], Some(r#"import them too: "public.old""#)),
            (&[SCHEMA, CHILD, OWN_ROWS, child_rows], None),
            (&[SCHEMA, OWN_ROWS, child_rows], None),
            (&[SCHEMA, PARTITION, OWN_ROWS], None),
            (&[OWN_ROWS, "COPY public.old (v) FROM stdin;\n\\.\n"], None),
        ] {
            let mut reader = RecordReader::open(std::io::Cursor::new(parts.concat()), None, table("sale")).unwrap();
            assert!(reader.all(|row| row.unwrap().is_ok()));
            match (reader.warning(), expected) {
                (Some(warning), Some(part)) => assert!(warning.contains(part), "{warning}"),
                (warning, _) => assert_eq!(warning.as_deref(), expected),
            }
        }
    }
}
