// Appends new output to the logs of the job view.

const MAX_CHARACTERS = 1_000_000;

/** @returns {Promise<void>} */
export async function readLogs() {
  await Promise.all([...document.querySelectorAll("[data-log]:not([data-ended])")].map(readLog));
}

/**
 * @param {Element} log
 * @returns {Promise<void>}
 */
async function readLog(log) {
  const [caption, output, note] = log.children;
  const [source] = caption.children;
  if (!(log instanceof HTMLElement)) return;
  const position = encodeURIComponent(log.dataset.position ?? "");
  const response = await fetch(`${log.dataset.log}&position=${position}`);
  /** @type {{text: string, position: string, file: string, note: string, ended: boolean}} */
  const part = await response.json();
  log.dataset.position = part.position;
  log.toggleAttribute("data-ended", part.ended);
  if (part.file && source.textContent !== part.file) source.textContent = part.file;
  if (part.text) append(output, part.text);
  const state = part.ended ? ["There was no output.", "End of the log."] : ["No output yet.", "Following…"];
  note.textContent = part.note || state[Number(output.hasChildNodes())];
}

/**
 * The last child of `output` is the unfinished line, which a carriage return overwrites.
 * @param {Element} output
 * @param {string} text
 */
function append(output, text) {
  const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 20;
  const lines = ((output.lastChild?.nodeValue ?? "") + text)
    .split("\n")
    .map((line) => line.slice(line.trimEnd().lastIndexOf("\r") + 1));
  const unfinished = lines.pop() ?? "";
  output.lastChild?.remove();
  output.append(lines.map((line) => `${line}\n`).join(""), unfinished.slice(-MAX_CHARACTERS));
  let excess = (output.textContent ?? "").length - MAX_CHARACTERS;
  while (excess > 0 && output.firstChild) {
    excess -= output.firstChild.nodeValue?.length ?? 0;
    output.firstChild.remove();
  }
  if (isAtEnd) output.scrollTop = output.scrollHeight;
}
