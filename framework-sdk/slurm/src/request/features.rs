//! Reads Slurm's feature expressions into clauses that must all hold, each a list of alternatives.

use mete_model::constraints::MOST_CONSTRAINTS;

type Clauses = Vec<String>;

const UNSUPPORTED: &str = "this expression is not supported; join features with & and |, and group \
                           them with one level of parentheses";

/// Each clause is `a`, `a|b`, or one of mete's conditions such as `cpu=a|b`.
pub(super) fn clauses(text: &str) -> Result<Clauses, String> {
    let (mut all, mut rest, mut operator) = (Clauses::new(), text.trim(), "&");
    // Slurm's operators have no precedence: `a&b|c` is `(a&b)|c`.
    while !rest.is_empty() {
        let (next, after) = operand(rest)?;
        match operator {
            "&" | "," => all.extend(next),
            "|" => all = either(&all, &next)?,
            _ => return Err(UNSUPPORTED.to_owned()),
        }
        if all.len() > MOST_CONSTRAINTS {
            return Err(format!("it has more than {MOST_CONSTRAINTS} conditions"));
        }
        let after = after.trim_start();
        (operator, rest) = after.split_at(after.chars().next().map_or(0, char::len_utf8));
        rest = rest.trim_start();
    }
    if !["", "&", ","].contains(&operator) {
        return Err(UNSUPPORTED.to_owned());
    }
    Ok(all)
}

/// The feature or group at the start of `text`, and what follows it.
fn operand(text: &str) -> Result<(Clauses, &str), String> {
    if let Some(rest) = text.strip_prefix('(') {
        let group = rest.split_once(')').filter(|it| !it.0.trim().is_empty());
        let (inner, after) = group.ok_or(UNSUPPORTED)?;
        return Ok((clauses(inner)?, after));
    }
    let until = |ends: &[char]| text.split_at(text.find(ends).unwrap_or(text.len()));
    let (feature, after) = match until(&['&', ',', '|']) {
        (condition, _) if condition.contains('=') => until(&['&', ',']),
        split => split,
    };
    if feature.trim().is_empty() || feature.contains(['[', ']', '(', ')', '*']) {
        return Err(UNSUPPORTED.to_owned());
    }
    Ok((vec![feature.trim().to_owned()], after))
}

/// `(a&b)|c` is `(a|c)&(b|c)`.
fn either(left: &[String], right: &[String]) -> Result<Clauses, String> {
    if left
        .iter()
        .chain(right)
        .any(|it| it.contains(['=', '!', '<', '>']))
    {
        return Err("alternatives must be plain features, or the values in LABEL=a|b".to_owned());
    }
    let pairs = left
        .iter()
        .flat_map(|a| right.iter().map(move |b| format!("{a}|{b}")));
    Ok(pairs.collect())
}

#[cfg(test)]
mod tests {
    use super::clauses;

    #[test]
    fn operators_apply_from_left_to_right() {
        for (text, expected) in [
            ("a|b", "a|b"),
            ("a|b&c", "a|b c"),
            ("a&b|c", "a|c b|c"),
            ("a&(b|c)", "a b|c"),
            ("(a&b) | (c&d)", "a|c a|d b|c b|d"),
            ("ib,cpu=a|b&c", "ib cpu=a|b c"),
            ("", ""),
        ] {
            assert_eq!(clauses(text).expect(text).join(" "), expected);
        }
        let large = ["(a&b)"; 40].join("|");
        for text in [
            "[a|b]", "a*2", "a&&b", "a|", "(a", "((a))", "(a)b", "a|()", "a|b=c", &large,
        ] {
            assert!(clauses(text).is_err(), "{text}");
        }
    }
}
