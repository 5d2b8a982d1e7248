// Projects network coordinates to the plane in which they differ most: principal components, by power iteration.

const ITERATIONS = 60;

function dot(a, b) {
  let sum = 0;
  for (let i = 0; i < a.length; i++) sum += a[i] * b[i];
  return sum;
}

/** Return the direction of most variance that is at a right angle to `other`, or zeros if there is none. */
function findAxis(covariance, start, other) {
  const noise = 1e-9 * covariance.reduce((sum, row, i) => sum + row[i], 0);
  let axis = start;
  for (let round = 0; round < ITERATIONS; round++) {
    const from = axis;
    const stretched = covariance.map((row) => dot(row, from));
    const shared = dot(stretched, other);
    const rest = stretched.map((value, i) => value - shared * other[i]);
    const length = Math.sqrt(dot(rest, rest));
    if (!(length > noise)) return rest.fill(0);
    axis = rest.map((value) => value / length);
  }
  return axis;
}

/** Return [x, y] for each of at least one vector, in their unit. The fixed starts keep the picture from flipping. */
export function project(vectors) {
  const size = vectors[0].length;
  const zeros = () => new Array(size).fill(0);
  const mean = zeros();
  for (const vector of vectors) for (let i = 0; i < size; i++) mean[i] += vector[i] / vectors.length;
  const covariance = mean.map(zeros);
  for (const vector of vectors) {
    for (let i = 0; i < size; i++) {
      for (let j = 0; j < size; j++) covariance[i][j] += (vector[i] - mean[i]) * (vector[j] - mean[j]);
    }
  }
  const first = findAxis(
    covariance,
    mean.map((_, i) => Math.sin(i + 1)),
    zeros(),
  );
  const second = findAxis(
    covariance,
    mean.map((_, i) => Math.cos(2 * i + 1)),
    first,
  );
  const [x, y] = [dot(mean, first), dot(mean, second)];
  return vectors.map((vector) => [dot(vector, first) - x, dot(vector, second) - y]);
}
