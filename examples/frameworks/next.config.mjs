const cors = [
  { key: "Access-Control-Allow-Origin", value: "http://localhost:3000" },
  { key: "Access-Control-Allow-Headers", value: "X-Customer" },
];

export default { headers: async () => [{ source: "/:path*", headers: cors }] };
