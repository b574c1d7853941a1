package main

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgxpool"
)

// auditQuery computes the invoices and balances from the orders, and compares them with the stored ones.
const auditQuery = `
WITH expected AS (
	SELECT id, customer, CASE WHEN row_number() OVER (PARTITION BY customer ORDER BY id) % 10 = 0 THEN 0 ELSE amount END AS due
	FROM orders)
SELECT
	(SELECT count(*) FROM orders),
	(SELECT count(*) FROM invoices),
	(SELECT count(*) FROM (SELECT id FROM orders EXCEPT SELECT order_id FROM invoices) lost),
	(SELECT count(*) - count(DISTINCT order_id) FROM invoices),
	(SELECT count(*) FROM (TABLE invoices EXCEPT TABLE expected) wrong),
	(SELECT count(*) FROM balances b FULL JOIN (SELECT customer, sum(due) AS due FROM expected GROUP BY customer) e USING (customer)
		WHERE b.due IS DISTINCT FROM e.due)`

// audit checks the tables against what was ordered, and returns a summary.
func audit(ctx context.Context, pool *pgxpool.Pool) (string, error) {
	var ordered, invoices, lost, duplicated, wrongInvoices, wrongBalances int
	if err := pool.QueryRow(ctx, auditQuery).Scan(&ordered, &invoices, &lost, &duplicated, &wrongInvoices, &wrongBalances); err != nil {
		return "", err
	}
	summary := fmt.Sprintf("orders=%d invoices=%d lost=%d duplicated=%d", ordered, invoices, lost, duplicated)
	if lost+duplicated+wrongInvoices+wrongBalances > 0 {
		return "", fmt.Errorf("%s: %d invoices and %d balances are wrong", summary, wrongInvoices, wrongBalances)
	}
	return summary, nil
}
