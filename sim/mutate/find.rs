//! Finds the mutants of a source file.
//!
//! Tests, constants, assertions, formatting, log lines, metrics and planted bugs are not mutated.
//! The search has no type information, so the compiler rejects some of the mutants later.

use std::{collections::BTreeMap, ops::Range};

use syn::{
    Attribute, BinOp, Block, Expr, Lit, ReturnType, Signature, Stmt, UnOp,
    spanned::Spanned,
    visit::{self, Visit},
};

use crate::mutant::{Edit, Mutant, MutantKey, NUMBER, Operator};

/// Maximum number of characters of code in a key.
const KEY_CHARS_MAX: usize = 56;
/// Functions that only assert invariants or format text.
const SKIPPED_FUNCTIONS: &[&str] = &["check", "fmt"];
/// Starts of statements that only update metrics or write log lines.
const SKIPPED_STATEMENTS: &[&str] = &["self.metrics.", "log_", "cx.emit(Effect::Log"];
/// Methods whose result usually has the type of their receiver.
const ADJUSTING_METHODS: &str = "min max next prev forward back after or saturating_add \
    saturating_sub saturating_mul div_ceil next_multiple_of";
/// Ends of expressions that equal the default value of their type.
const DEFAULT_VALUES: &[&str] = &["None", "::new()", "::default()", "::ZERO", "::NONE"];

/// Returns the mutants of a file in the order of its syntax tree.
pub fn mutants(file: &str, source: &str) -> syn::Result<Vec<Mutant>> {
    let mut finder = MutantFinder {
        file,
        source,
        function: None,
        repeats: BTreeMap::new(),
        mutants: Vec::new(),
    };
    finder.visit_file(&syn::parse_file(source)?);
    Ok(finder.mutants)
}

struct MutantFinder<'a> {
    file: &'a str,
    source: &'a str,
    /// Function that is being visited.
    function: Option<String>,
    /// Number of mutants with each function and change.
    repeats: BTreeMap<(String, String), usize>,
    mutants: Vec<Mutant>,
}

fn switch() -> String {
    format!("crate::switch::on({NUMBER})")
}

fn bytes(node: &impl Spanned) -> Range<usize> {
    node.span().byte_range()
}

fn surround(node: Range<usize>, prefix: String, suffix: &str) -> Edit {
    Edit {
        node,
        prefix,
        suffix: suffix.to_owned(),
        infix: None,
    }
}

impl<'a> MutantFinder<'a> {
    fn text(&self, node: &impl Spanned) -> &'a str {
        &self.source[bytes(node)]
    }

    /// Adds a mutant whose key shows the code of `shown`.
    fn add(&mut self, operator: Operator, shown: &impl Spanned, edits: Vec<Edit>) {
        let Some(function) = self.function.clone() else {
            return;
        };
        let words: Vec<_> = self.text(shown).split_whitespace().collect();
        let code = words.join(" ").replace(" .", ".");
        let code: String = code.chars().take(KEY_CHARS_MAX).collect();
        let mut change = format!("{}: {}", operator.name(), code.trim_end());
        let repeats = self.repeats.entry((function.clone(), change.clone()));
        let repeats = repeats.and_modify(|count| *count += 1).or_insert(1);
        if *repeats > 1 {
            change += &format!(" #{repeats}");
        }
        self.mutants.push(Mutant {
            key: MutantKey {
                file: self.file.to_owned(),
                function,
                change,
            },
            line: shown.span().start().line,
            operator,
            edits,
        });
    }

    fn function(&mut self, attributes: &[Attribute], signature: &Signature, body: &Block) {
        let name = signature.ident.to_string();
        if is_conditional(attributes)
            || signature.constness.is_some()
            || SKIPPED_FUNCTIONS.contains(&name.as_str())
        {
            return;
        }
        let outer = self.function.replace(name);
        // If the last statement is a plain one, `Drop` already removes it.
        if let (ReturnType::Default, [_, .., last @ Stmt::Expr(expression, None)]) =
            (&signature.output, &body.stmts[..])
            && matches!(
                expression,
                Expr::Match(_) | Expr::ForLoop(_) | Expr::While(_)
            )
        {
            let prefix = format!("if {} {{ return; }} ", switch());
            let edits = vec![surround(bytes(last), prefix, "")];
            self.add(Operator::Return, last, edits);
        }
        self.visit_block(body);
        self.function = outer;
    }

    /// Adds the mutant that gives a condition a fixed value.
    fn force(&mut self, condition: &Expr, value: bool) {
        let operator = [Operator::False, Operator::True][usize::from(value)];
        let edit = match (has_let(condition), value) {
            (true, true) => return,
            (true, false) => surround(
                bytes(condition),
                String::new(),
                &format!(" && !{}", switch()),
            ),
            (false, _) => {
                let prefix = format!("crate::switch::force({NUMBER}, {value}, ");
                surround(bytes(condition), prefix, ")")
            }
        };
        self.add(operator, condition, vec![edit]);
    }

    /// Adds the mutants that give a condition each of `values`. In a chain of `&&` or `||`, the
    /// value that leaves the result to the other operands is given to each operand instead.
    fn condition(&mut self, condition: &Expr, values: &[bool]) {
        let condition = without_parentheses(condition);
        let neutral = match condition {
            Expr::Binary(binary) if matches!(binary.op, BinOp::And(_)) => Some(true),
            Expr::Binary(binary) if matches!(binary.op, BinOp::Or(_)) => Some(false),
            _ => None,
        };
        let Some(neutral) = neutral else {
            if planted_value(condition).is_none() {
                for value in values {
                    self.force(condition, *value);
                }
                self.operands(condition);
            }
            return;
        };
        let mut operands = Vec::new();
        flatten(condition, neutral, &mut operands);
        // Without its planted bug, such a chain has a fixed value.
        if operands
            .iter()
            .any(|one| planted_value(one) == Some(!neutral))
        {
            return;
        }
        if values.contains(&!neutral) {
            self.force(condition, !neutral);
        }
        for operand in operands {
            self.condition(operand, &[neutral]);
        }
    }

    /// Adds the mutants of the operator of an expression, and those of its operands.
    fn operands(&mut self, expression: &Expr) {
        match expression {
            Expr::Binary(binary) => match binary.op {
                BinOp::Lt(_) => self.boundary(binary, "lt"),
                BinOp::Le(_) => self.boundary(binary, "le"),
                BinOp::Gt(_) => self.boundary(binary, "gt"),
                BinOp::Ge(_) => self.boundary(binary, "ge"),
                BinOp::Add(_) | BinOp::Sub(_) | BinOp::Mul(_) | BinOp::Div(_) | BinOp::Rem(_) => {
                    self.replace(Operator::Left, expression, self.text(&binary.left));
                }
                _ => {}
            },
            Expr::MethodCall(call) => {
                let mut methods = ADJUSTING_METHODS.split_whitespace();
                if methods.any(|method| call.method == method) {
                    self.replace(Operator::Left, expression, self.text(&call.receiver));
                }
            }
            _ => {}
        }
        visit::visit_expr(self, expression);
    }

    fn boundary(&mut self, comparison: &syn::ExprBinary, function: &str) {
        let edit = Edit {
            node: bytes(comparison),
            prefix: format!("crate::switch::{function}({NUMBER}, &("),
            suffix: "))".to_owned(),
            infix: Some((bytes(&comparison.op), "), &(".to_owned())),
        };
        self.add(Operator::Boundary, comparison, vec![edit]);
    }

    fn replace(&mut self, operator: Operator, expression: &Expr, replacement: &str) {
        let prefix = format!("(if {} {{ {replacement} }} else {{ ", switch());
        let edits = vec![surround(bytes(expression), prefix, " })")];
        self.add(operator, expression, edits);
    }

    fn drop_statement(&mut self, operator: Operator, statement: &impl Spanned) {
        let prefix = format!("if !{} {{ ", switch());
        let edits = vec![surround(bytes(statement), prefix, " }")];
        self.add(operator, statement, edits);
    }

    /// Adds the mutant that exchanges two statements, if one changes a field that the other uses.
    fn swap(&mut self, first: &Stmt, second: &Stmt) {
        let uses = |writer, reader: &Stmt| {
            changed_field(writer).is_some_and(|field| self.text(reader).contains(self.text(field)))
        };
        let is_simple = |statement: &Stmt| match statement {
            Stmt::Expr(expression, Some(_)) => is_action(expression),
            _ => false,
        };
        if (is_simple(first) || matches!(first, Stmt::Local(_)))
            && is_simple(second)
            && !self.is_skipped(first)
            && !self.is_skipped(second)
            && (uses(first, second) || uses(second, first))
        {
            let early = format!("if {} {{ {} }} ", switch(), self.text(second));
            let late = format!("if !{} {{ ", switch());
            let edits = vec![
                surround(bytes(first), early, ""),
                surround(bytes(second), late, " }"),
            ];
            self.add(Operator::Swap, first, edits);
        }
    }

    fn is_skipped(&self, statement: &Stmt) -> bool {
        let text = self.text(statement);
        let mut starts = SKIPPED_STATEMENTS.iter();
        starts.any(|start| text.starts_with(start)) || text.ends_with(".check();")
    }

    fn once(&mut self, shown: &impl Spanned, body: &Block) {
        let end = body.brace_token.span.close().byte_range().start;
        let suffix = format!("; if {} {{ break; }} ", switch());
        let edit = surround(bytes(body).start + 1..end, String::new(), &suffix);
        self.add(Operator::Once, shown, vec![edit]);
    }
}

impl<'ast> Visit<'ast> for MutantFinder<'_> {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !is_conditional(&item.attrs) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_impl(&mut self, item: &'ast syn::ItemImpl) {
        if !is_conditional(&item.attrs) {
            visit::visit_item_impl(self, item);
        }
    }

    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        self.function(&item.attrs, &item.sig, &item.block);
    }

    fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
        self.function(&item.attrs, &item.sig, &item.block);
    }

    // Patterns, types and constants are evaluated by the compiler.
    fn visit_pat(&mut self, _: &'ast syn::Pat) {}
    fn visit_type(&mut self, _: &'ast syn::Type) {}
    fn visit_item_const(&mut self, _: &'ast syn::ItemConst) {}

    fn visit_block(&mut self, block: &'ast Block) {
        for (at, statement) in block.stmts.iter().enumerate() {
            if self.is_skipped(statement) {
                continue;
            }
            if let Some(next) = block.stmts.get(at + 1) {
                self.swap(statement, next);
            }
            if let Stmt::Expr(expression, Some(_)) = statement {
                // An exit that is alone in its block is removed by the mutant of its condition.
                let is_exit = matches!(
                    expression,
                    Expr::Return(_) | Expr::Break(_) | Expr::Continue(_)
                );
                if is_action(expression) {
                    self.drop_statement(Operator::Drop, statement);
                } else if is_exit && block.stmts.len() > 1 {
                    self.drop_statement(Operator::NoExit, statement);
                }
            }
            self.visit_stmt(statement);
        }
    }

    fn visit_expr(&mut self, expression: &'ast Expr) {
        match expression {
            Expr::Lit(literal) => {
                if let Lit::Bool(value) = &literal.lit {
                    self.force(expression, !value.value);
                }
            }
            _ if is_boolean(expression) => self.condition(expression, &[false, true]),
            _ => self.operands(expression),
        }
    }

    fn visit_expr_unary(&mut self, unary: &'ast syn::ExprUnary) {
        // A fixed value of the operand of `!` is a fixed value of the whole.
        match unary.op {
            UnOp::Not(_) => self.condition(&unary.expr, &[]),
            _ => self.visit_expr(&unary.expr),
        }
    }

    fn visit_expr_if(&mut self, branch: &'ast syn::ExprIf) {
        self.condition(&branch.cond, &[false, true]);
        self.visit_block(&branch.then_branch);
        if let Some((_, other)) = &branch.else_branch {
            self.visit_expr(other);
        }
    }

    fn visit_expr_while(&mut self, repeated: &'ast syn::ExprWhile) {
        self.condition(&repeated.cond, &[false]);
        self.once(&repeated.cond, &repeated.body);
        self.visit_block(&repeated.body);
    }

    fn visit_expr_for_loop(&mut self, repeated: &'ast syn::ExprForLoop) {
        self.once(&repeated.expr, &repeated.body);
        visit::visit_expr_for_loop(self, repeated);
    }

    fn visit_arm(&mut self, arm: &'ast syn::Arm) {
        if let syn::Pat::Guard(pattern) = &arm.pat {
            self.condition(&pattern.guard, &[false, true]);
        }
        if matches!(*arm.body, Expr::MethodCall(_) | Expr::Assign(_)) {
            self.drop_statement(Operator::Drop, &arm.body);
        }
        self.visit_expr(&arm.body);
    }

    fn visit_field_value(&mut self, field: &'ast syn::FieldValue) {
        let value = self.text(&field.expr);
        let is_default = value == "0" || DEFAULT_VALUES.iter().any(|end| value.ends_with(end));
        let is_literal_bool = value == "true" || value == "false";
        if !is_default && !is_literal_bool && !is_boolean(&field.expr) {
            let name = match field.colon_token {
                Some(_) => String::new(),
                None => format!("{value}: "),
            };
            let prefix = format!("{name}(if {} {{ Default::default() }} else {{ ", switch());
            let edits = vec![surround(bytes(&field.expr), prefix, " })")];
            self.add(Operator::Default, field, edits);
        }
        self.visit_expr(&field.expr);
    }
}

fn is_conditional(attributes: &[Attribute]) -> bool {
    let mut paths = attributes.iter().map(Attribute::path);
    paths.any(|path| path.is_ident("cfg") || path.is_ident("test"))
}

fn without_parentheses(expression: &Expr) -> &Expr {
    match expression {
        Expr::Paren(inner) => without_parentheses(&inner.expr),
        _ => expression,
    }
}

/// Collects the operands of a chain of `&&`, or of `||` if `is_and` is false.
fn flatten<'a>(expression: &'a Expr, is_and: bool, operands: &mut Vec<&'a Expr>) {
    match expression {
        Expr::Binary(binary)
            if matches!(
                (&binary.op, is_and),
                (BinOp::And(_), true) | (BinOp::Or(_), false)
            ) =>
        {
            flatten(&binary.left, is_and, operands);
            flatten(&binary.right, is_and, operands);
        }
        _ => operands.push(expression),
    }
}

fn has_let(condition: &Expr) -> bool {
    let mut operands = Vec::new();
    flatten(condition, true, &mut operands);
    operands.iter().any(|item| matches!(item, Expr::Let(_)))
}

/// Returns the value in production of a condition that only a planted bug can change.
fn planted_value(condition: &Expr) -> Option<bool> {
    match without_parentheses(condition) {
        Expr::Macro(call) => call.mac.path.is_ident("mutant").then_some(false),
        Expr::Unary(unary) => planted_value(&unary.expr).map(|value| !value),
        Expr::Binary(binary) => {
            let fixed = match binary.op {
                BinOp::And(_) => false,
                BinOp::Or(_) => true,
                _ => return None,
            };
            let operands = [&binary.left, &binary.right].map(|one| planted_value(one));
            operands.contains(&Some(fixed)).then_some(fixed)
        }
        _ => None,
    }
}

/// Returns true if the syntax shows that the expression is a `bool`.
fn is_boolean(expression: &Expr) -> bool {
    use BinOp::{And, Eq, Ge, Gt, Le, Lt, Ne, Or};
    match expression {
        Expr::Binary(binary) => matches!(
            binary.op,
            And(_) | Or(_) | Eq(_) | Ne(_) | Lt(_) | Le(_) | Gt(_) | Ge(_)
        ),
        Expr::Unary(unary) => matches!(unary.op, UnOp::Not(_)),
        _ => false,
    }
}

/// Returns true if the expression is a call or an assignment.
fn is_action(expression: &Expr) -> bool {
    matches!(
        expression,
        Expr::Call(_) | Expr::MethodCall(_) | Expr::Assign(_) | Expr::Binary(_) | Expr::Try(_)
    )
}

/// Returns the field that a statement assigns, or on which it calls a method.
fn changed_field(statement: &Stmt) -> Option<&Expr> {
    let target = match statement {
        Stmt::Expr(Expr::Assign(assignment), _) => &assignment.left,
        Stmt::Expr(Expr::Binary(assignment), _) => &assignment.left,
        Stmt::Expr(Expr::MethodCall(call), _) => &call.receiver,
        _ => return None,
    };
    matches!(**target, Expr::Field(_)).then_some(target)
}

#[cfg(test)]
mod tests {
    use super::mutants;

    fn changes(source: &str) -> Vec<String> {
        let found = mutants("a.rs", source).unwrap();
        found.into_iter().map(|mutant| mutant.key.change).collect()
    }

    #[test]
    fn each_operand_of_a_chain_is_removed() {
        assert_eq!(
            changes("fn f() { if a < b + 1 && c { g(); } }"),
            [
                "false: a < b + 1 && c",
                "true: a < b + 1",
                "boundary: a < b + 1",
                "left: b + 1",
                "true: c",
                "drop: g();",
            ]
        );
    }

    #[test]
    fn only_statements_that_share_a_field_are_swapped() {
        let found = changes("fn f() { let old = self.a; self.a = b; self.c = d; }");
        let swaps: Vec<_> = found.iter().filter(|c| c.starts_with("swap")).collect();
        assert_eq!(swaps, ["swap: let old = self.a;"]);
    }

    #[test]
    fn repeated_code_gets_different_keys() {
        assert_eq!(
            changes("fn f() { g(); g(); }"),
            ["drop: g();", "drop: g(); #2"]
        );
    }

    #[test]
    fn code_outside_production_is_skipped() {
        let source = r#"
            const A: u8 = 1 + 2;
            const fn b() -> u8 { 1 + 2 }
            fn check() { c(); }
            fn d() { assert!(1 < 2); if g && mutant!(BUG) {} self.metrics.count(); }
            #[cfg(test)] mod tests { fn e() { f(); } }
        "#;
        assert_eq!(changes(source), [""; 0]);
    }
}
