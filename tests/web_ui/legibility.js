// Returns what makes the document hard to read: text below the contrast of WCAG AA, and content beyond the window.
() => {
  const channels = (color) => color.match(/[\d.]+/g).map(Number);
  const linear = (value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4);
  const luminance = (color) =>
    [0.2126, 0.7152, 0.0722].reduce((sum, weight, i) => sum + weight * linear(channels(color)[i] / 255), 0);
  const background = (element) => {
    const color = getComputedStyle(element).backgroundColor;
    return channels(color)[3] === 0 ? background(element.parentElement) : color;
  };
  const problems = [];
  for (const element of document.querySelectorAll("body *")) {
    const hasText = [...element.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim());
    const [isMark, box] = [element.matches(".mark"), element.getBoundingClientRect()];
    if (!(hasText || isMark) || !box.width) continue;
    const style = getComputedStyle(element);
    const pair = [element instanceof SVGElement ? style.fill : style.color, background(element)].map(luminance);
    const contrast = (Math.max(...pair) + 0.05) / (Math.min(...pair) + 0.05);
    if (contrast < (isMark ? 3 : 4.5)) problems.push(`contrast ${contrast.toFixed(2)}: ${element.outerHTML}`);
    if (box.right > innerWidth) problems.push(`too wide: ${element.outerHTML}`);
  }
  for (const card of document.querySelectorAll(".card")) {
    if (card.scrollWidth > card.clientWidth) problems.push(`cut off: ${card.textContent}`);
  }
  return problems;
};
