// This stands in for a slow query.
export async function* rows() {
  for (let i = 1; i <= 60; i++) {
    yield Buffer.from(`row ${i}\n`);
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}
