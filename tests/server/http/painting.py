"""Read what a chart has painted."""

# The runs of pixel columns that have the colour of the first series, as shares of the width of the plot.
PAINTED = """plot => {
  const [canvas, over] = [plot.querySelector("canvas"), plot.querySelector(".u-over")];
  const {data, width} = canvas.getContext("2d").getImageData(over.offsetLeft, 0, over.clientWidth, canvas.height);
  const columns = Array(width).fill(" ");
  for (let at = 0; at < data.length; at += 4) {
    if (data[at + 3] > 100 && data[at] < 100 && data[at + 2] > 200) columns[at / 4 % width] = "x";
  }
  return [...columns.join("").matchAll(/x+/g)].map(run => [run.index / width, (run.index + run[0].length) / width]);
}"""
